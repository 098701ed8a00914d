// Package rpc provides helpers for gRPC clients: a connection that selects a server for each call, and a loop
// that reads a stream.
package rpc

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
)

// Func performs one RPC on a connection. It must pass the call options to the RPC.
type Func = func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) error

// Conn adapts a function to grpc.ClientConnInterface, for use by generated clients. The function finds a
// server, such as the leader, and runs the call on it.
type Conn func(context.Context, Func) error

// Invoke implements grpc.ClientConnInterface.
func (c Conn) Invoke(ctx context.Context, method string, req, resp any, more ...grpc.CallOption) error {
	return c(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		return conn.Invoke(ctx, method, req, resp, append(opts, more...)...)
	})
}

// NewStream implements grpc.ClientConnInterface. The stream outlives the call to c, so c must pass its
// context through unchanged. The stream does not follow leader changes.
func (c Conn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (s grpc.ClientStream, err error) {
	err = c(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) (err error) {
		s, err = conn.NewStream(ctx, desc, method, opts...)
		return err
	})
	return s, err
}

// Receive passes every message in a stream to the visit callback. It stops at the end of the stream or at
// the first error.
func Receive[M any](s interface{ Recv() (*M, error) }, visit func(*M) error) error {
	for {
		m, err := s.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := visit(m); err != nil {
			return err
		}
	}
}
