package main

import (
	"context"
	"crypto/rand"
	"log"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "example/kv/v1"
)

const (
	topic = "go-jobs"
	group = "workers"
)

// produce stores each job once, because all its attempts have the same id.
func produce(stop context.Context, channel *grpc.ClientConn) error {
	topics := pb.NewTopicsClient(channel)
	if err := createQueue(topics); err != nil {
		return err
	}

	for job := 1; proceed(stop); job++ {
		id := make([]byte, 16)
		if _, err := rand.Read(id); err != nil {
			return err
		}

		request := &pb.PublishWithRequest{Topic: topic, Values: [][]byte{[]byte(strconv.Itoa(job))}, Id: id}
		if _, err := retry(topics.PublishWith, request); err != nil {
			return err
		}
		log.Println("published", job)
	}
	return nil
}

// work gets each job at least once. The jobs of a lost claim come again after their visibility time.
func work(stop context.Context, channel *grpc.ClientConn) error {
	topics := pb.NewTopicsClient(channel)
	if err := createQueue(topics); err != nil {
		return err
	}

	claim := &pb.ClaimRequest{Topic: topic, Group: group, Count: 16, VisibilityMs: 10_000, WaitMs: 1_000}
	for stop.Err() == nil {
		claimed, err := retry(topics.Claim, claim)
		if err != nil {
			return err
		}
		if len(claimed.Deliveries) == 0 {
			continue
		}

		ack := &pb.AckRequest{Topic: topic, Group: group}
		for _, delivery := range claimed.Deliveries {
			log.Println("worked", string(delivery.Message.Value))
			ack.Ids = append(ack.Ids, delivery.Id)
		}
		if _, err := retry(topics.Ack, ack); err != nil {
			return err
		}
	}
	return nil
}

func createQueue(topics pb.TopicsClient) error {
	settings := &pb.TopicSettings{Queue: true, Groups: []string{group}}
	_, err := retry(topics.CreateTopic, &pb.CreateTopicRequest{Topic: topic, Settings: settings})
	if status.Code(err) == codes.AlreadyExists {
		return nil
	}
	return err
}
