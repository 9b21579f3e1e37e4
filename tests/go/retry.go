package main

import (
	"context"
	"log"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "example/kv/v1"
)

const (
	// A frozen node costs a caller this long.
	attemptTimeout = 2 * time.Second
	retryTimeout   = time.Minute
	retryPause     = 50 * time.Millisecond
)

// retry sends a request until it gets a final answer. Use it only for requests that are safe to repeat.
//
// It returns the last attempt's error. Unless that is a conflict in a session, an earlier attempt may have taken effect.
func retry[Request, Response any](
	method func(context.Context, Request, ...grpc.CallOption) (Response, error),
	request Request,
) (Response, error) {
	end := time.Now().Add(retryTimeout)
	for {
		attempt, cancel := context.WithTimeout(context.Background(), attemptTimeout)
		response, err := method(attempt, request)
		cancel()
		if err == nil || !isTransient(err) || time.Now().After(end) {
			return response, err
		}

		log.Println("retrying", err)
		time.Sleep(retryPause + time.Duration(detail(err).GetRetryAfterMs())*time.Millisecond)
	}
}

// isTransient says whether another attempt may succeed.
func isTransient(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded, codes.Unknown, codes.DataLoss:
		return true
	default:
		// A broken connection can have any code.
		return detail(err) == nil
	}
}

func isConflict(err error) bool {
	return detail(err).GetKind() == pb.ErrorKind_ERROR_KIND_CONFLICT
}

// detail returns what the node says about an error, or nil if the error comes from the library or a proxy.
func detail(err error) *pb.ErrorDetail {
	for _, packed := range status.Convert(err).Proto().GetDetails() {
		var found pb.ErrorDetail
		if packed.TypeUrl == "type.googleapis.com/kv.v1.ErrorDetail" && proto.Unmarshal(packed.Value, &found) == nil {
			return &found
		}
	}
	return nil
}

// A session makes writes safe to repeat. It serves the keys of one hash tag, and one write at a time.
type session struct{ id, sequence uint64 }

func openSession(kv pb.KvClient, key []byte) (*session, error) {
	opened, err := retry(kv.OpenSession, &pb.OpenSessionRequest{Key: key})
	if err != nil {
		return nil, err
	}
	return &session{id: opened.Session}, nil
}

// next returns the stamp for all attempts of a new write.
func (s *session) next() *pb.SessionStamp {
	s.sequence++
	return &pb.SessionStamp{Session: s.id, Sequence: s.sequence, Floor: s.sequence}
}
