package main

import (
	"context"
	"log"

	"google.golang.org/grpc"

	pb "example/kv/v1"
)

var counterKey = []byte("go/visits")

// count adds 1 in each step, however many attempts that takes.
func count(stop context.Context, channel *grpc.ClientConn) error {
	kv := pb.NewKvClient(channel)
	session, err := openSession(kv, counterKey)
	if err != nil {
		return err
	}

	for proceed(stop) {
		counted, err := retry(kv.Increment, &pb.IncrementRequest{Key: counterKey, By: 1, Session: session.next()})
		if err != nil {
			return err
		}
		log.Println("counted", counted.Value)
	}
	return nil
}
