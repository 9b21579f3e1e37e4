// This program uses kv through generated stubs, and keeps working while nodes fail. It counts, watches its counter,
// writes under a lock, and publishes and works off jobs, until you interrupt it.
//
// docs/other-languages.md says how to run it. The token comes from KV_TOKEN.
package main

import (
	"context"
	"flag"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
)

// The channel calls the nodes in turn, and leaves out those that are not ready. It also retries PublishWith, which a
// node accepts only if the call has an id.
const serviceConfig = `{
  "loadBalancingConfig": [{"round_robin": {}}],
  "healthCheckConfig": {"serviceName": ""},
  "methodConfig": [{
    "name": [{"service": "kv.v1.Topics", "method": "PublishWith"}],
    "retryPolicy": {
      "maxAttempts": 5, "initialBackoff": "0.2s", "maxBackoff": "1s", "backoffMultiplier": 2,
      "retryableStatusCodes": ["UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED"]
    }
  }]
}`

// A task runs until stop is cancelled.
type task func(stop context.Context, channel *grpc.ClientConn) error

func main() {
	nodes := flag.String("nodes", "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", "addresses of the nodes, or of a proxy")
	ca := flag.String("ca", "", "file of the certificate authority; without it, no TLS")
	name := flag.String("name", "kv-node", "name in the server's certificate; every node has the default")
	config := flag.String("service-config", serviceConfig, "gRPC service config; behind a proxy, only its methodConfig")
	flag.Parse()
	log.SetFlags(log.LstdFlags | log.Lmicroseconds)

	options, err := security(*ca, *name, os.Getenv("KV_TOKEN"))
	if err != nil {
		log.Fatal(err)
	}
	stop, cancel := signal.NotifyContext(context.Background(), os.Interrupt)
	defer cancel()

	var running sync.WaitGroup
	for _, run := range []task{count, watch, report, produce, work} {
		// With a channel of its own, a task's next attempt is sure to go to another node.
		channel, err := connect(strings.Split(*nodes, ","), *config, options)
		if err != nil {
			log.Fatal(err)
		}

		running.Add(1)
		go func(run task) {
			defer running.Done()
			defer channel.Close()
			if err := run(stop, channel); err != nil {
				log.Fatal(err)
			}
		}(run)
	}
	running.Wait()
}

// proceed waits between two steps of a task, and returns whether to take the next.
func proceed(stop context.Context) bool {
	time.Sleep(100 * time.Millisecond)
	return stop.Err() == nil
}
