package main

import (
	"context"
	"errors"
	"io"
	"log"
	"time"

	"google.golang.org/grpc"

	pb "example/kv/v1"
)

// Even a quiet watch gets a response about every 5 s.
const silenceMax = 8 * time.Second

// watch sees each change of the counter once and in order, across any number of streams.
func watch(stop context.Context, channel *grpc.ClientConn) error {
	kv := pb.NewKvClient(channel)
	request := &pb.WatchRequest{Id: 1, Range: &pb.KeyRange{Prefix: counterKey}, Initial: true}

	for proceed(stop) {
		failure, err := follow(stop, kv, request)
		switch {
		case err != nil && !isTransient(err):
			return err
		case err != nil:
			log.Println("interrupted", err)
		case failure.GetKind() == pb.ErrorKind_ERROR_KIND_INVALID:
			return errors.New(failure.Message)
		default:
			log.Println("interrupted", failure.GetMessage())
		}
	}
	return nil
}

// follow reads one stream until the watch or the stream fails. It keeps the last token in the request.
func follow(stop context.Context, kv pb.KvClient, request *pb.WatchRequest) (*pb.ErrorDetail, error) {
	// A proxy answers pings by itself, so only silence shows that the node behind it is frozen.
	attempt, cancel := context.WithCancel(stop)
	defer cancel()
	silence := time.AfterFunc(attemptTimeout, cancel)
	defer silence.Stop()

	stream, err := kv.Watch(attempt)
	if err != nil {
		return nil, err
	}
	// After io.EOF, Recv has the reason.
	if err := stream.Send(request); err != nil && err != io.EOF {
		return nil, err
	}

	for {
		response, err := stream.Recv()
		if err != nil {
			return nil, err
		}
		silence.Reset(silenceMax)

		switch response.News {
		case pb.WatchNews_WATCH_NEWS_FAILED:
			return response.Error, nil
		case pb.WatchNews_WATCH_NEWS_HISTORY_LOST:
			log.Println("missed changes; the current entries follow")
		}
		for _, event := range response.Events {
			log.Println("saw", string(event.Value))
		}
		if len(response.Token) > 0 {
			request.After = response.Token
		}
	}
}
