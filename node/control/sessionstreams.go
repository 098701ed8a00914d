package control

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// sessionExpiryCheck is how often an open stream checks whether its session has expired.
const sessionExpiryCheck = time.Second

// serveSessionStream runs the handler of a stream until the caller's session ends or loses the required role.
//
// This is needed because the mesh port closes connections only when a stored profile is revoked, not when a
// session ends. A caller can end its own session, by signing out or by changing Settings, and must still
// receive the response to that call.
func (a *Administrators) serveSessionStream(
	stream checkedStream, method string, handle func(grpc.ServerStream) error,
) error {
	ctx, cancel := context.WithCancel(stream.ctx)
	defer cancel()

	ended := make(chan error, 1)
	go func() {
		ended <- a.awaitSessionEnd(ctx, method)
		cancel()
	}()

	err := handle(cancelableStream{checkedStream{stream.ServerStream, ctx}})
	cancel()
	if reason := <-ended; reason != nil {
		return reason
	}
	return err
}

// awaitSessionEnd blocks until the caller is no longer authorized to call method, and returns the reason. It
// returns nil if ctx is canceled first.
func (a *Administrators) awaitSessionEnd(ctx context.Context, method string) error {
	for range wait.ChangesAndTicks(ctx, a.Controller.Source.Changed, sessionExpiryCheck) {
		if _, err := a.authorize(ctx, method, nil); err != nil {
			return err
		}
	}
	return nil
}

// cancelableStream stops a handler that sends without watching its context, such as a snapshot download.
type cancelableStream struct{ checkedStream }

func (s cancelableStream) SendMsg(m any) error {
	if err := s.ctx.Err(); err != nil {
		return err
	}
	return s.checkedStream.SendMsg(m)
}
