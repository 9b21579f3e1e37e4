package main

import (
	"context"
	"log"
	"time"

	"google.golang.org/grpc"

	pb "example/kv/v1"
)

const (
	lockTTLMs     = 15_000
	renewInterval = 3 * time.Second
)

// The keys share a hash tag, so one session serves both.
var (
	lockKey   = []byte("go/{report}lock")
	reportKey = []byte("go/{report}text")
)

// report waits for the lock, and writes while it holds it. Start the program twice to see a takeover.
func report(stop context.Context, channel *grpc.ClientConn) error {
	kv := pb.NewKvClient(channel)
	session, err := openSession(kv, lockKey)
	if err != nil {
		return err
	}

	for proceed(stop) {
		put := &pb.PutRequest{Key: lockKey, Condition: &pb.PutRequest_IfAbsent{IfAbsent: true}, Session: session.next()}
		taken, err := retry(kv.PutWithTtl, &pb.PutWithTtlRequest{Put: put, TtlMs: lockTTLMs})
		if isConflict(err) {
			continue
		}
		if err != nil {
			return err
		}

		// The lock's revision is the fencing token: each holder gets a higher one.
		token := taken.GetRevision()
		log.Println("locked", token)
		if err := hold(stop, kv, session, token); err != nil && !isConflict(err) {
			return err
		}
		log.Println("unlocked", token)
	}
	return nil
}

// hold writes until the lock is lost, or until the program stops and releases it.
func hold(stop context.Context, kv pb.KvClient, session *session, token uint64) error {
	var renewed time.Time
	for proceed(stop) {
		if time.Since(renewed) > renewInterval {
			renewed = time.Now()
			if _, err := retry(kv.Renew, &pb.RenewRequest{Key: lockKey, TtlMs: lockTTLMs, IfRevision: token}); err != nil {
				return err
			}
		}

		// The process may be paused here until the lock has another holder. The requirement then refuses the write.
		written, err := retry(kv.Transact, &pb.TransactRequest{
			Requirements: []*pb.Requirement{{Key: lockKey, Revision: token}},
			Mutations:    []*pb.Mutation{{Key: reportKey, Value: []byte(time.Now().String())}},
			Session:      session.next(),
		})
		if err != nil {
			return err
		}
		if written.GetCommitted() == nil {
			return nil
		}
		log.Println("wrote", token)
	}

	_, err := retry(kv.Delete, &pb.DeleteRequest{Key: lockKey, Condition: &pb.DeleteRequest_IfRevision{IfRevision: token}})
	return err
}
