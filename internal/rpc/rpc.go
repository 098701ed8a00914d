// Package rpc has what callers of gRPC services share: a connection that finds its server for each call, and
// the loop that reads a stream.
package rpc

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
)

// Func is one call on a connection. It passes the options on.
type Func = func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) error

// Conn lets a generated client use a function that finds a server, such as the leader, and runs a call there.
type Conn func(context.Context, Func) error

// Invoke implements grpc.ClientConnInterface.
func (c Conn) Invoke(ctx context.Context, method string, req, resp any, more ...grpc.CallOption) error {
	return c(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		return conn.Invoke(ctx, method, req, resp, append(opts, more...)...)
	})
}

// NewStream implements grpc.ClientConnInterface. The stream outlives the function, so use it only with one
// that passes its context on unchanged. A stream does not follow the leader.
func (c Conn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (s grpc.ClientStream, err error) {
	err = c(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) (err error) {
		s, err = conn.NewStream(ctx, desc, method, opts...)
		return err
	})
	return s, err
}

// Receive reads a stream to its end, or until each fails.
func Receive[M any](s interface{ Recv() (*M, error) }, each func(*M) error) error {
	for {
		m, err := s.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := each(m); err != nil {
			return err
		}
	}
}
