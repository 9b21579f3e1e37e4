package main

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health" // Without this import, healthCheckConfig has no effect.
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

// connect opens one channel to all addresses.
func connect(addresses []string, config string, options []grpc.DialOption) (*grpc.ClientConn, error) {
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("kv")
	nodes.InitialState(state)

	// By default, a node that is back may stay unused for two minutes.
	reconnects := backoff.DefaultConfig
	reconnects.BaseDelay = 100 * time.Millisecond
	reconnects.MaxDelay = time.Second

	// Only pings detect a frozen node. Go sends them at most every 10 s.
	pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second, PermitWithoutStream: true}

	return grpc.Dial("kv:///kv-node", append(options,
		grpc.WithResolvers(nodes),
		grpc.WithDefaultServiceConfig(config),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnects, MinConnectTimeout: 5 * time.Second}),
		grpc.WithKeepaliveParams(pings),
	)...)
}

// security returns the options for TLS with a token, or for a plain connection if there is no CA.
func security(caFile, serverName, token string) ([]grpc.DialOption, error) {
	if caFile == "" {
		return []grpc.DialOption{grpc.WithInsecure()}, nil
	}

	tls, err := credentials.NewClientTLSFromFile(caFile, serverName)
	if err != nil {
		return nil, err
	}
	return []grpc.DialOption{grpc.WithTransportCredentials(tls), grpc.WithPerRPCCredentials(bearer(token))}, nil
}

// A bearer adds a user's token to every call.
type bearer string

func (token bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(token)}, nil
}

func (bearer) RequireTransportSecurity() bool { return true }
