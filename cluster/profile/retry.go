package profile

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Change is a call that has changed the mesh, or may have.
type Change struct {
	Method  string // such as "/iapmesh.v1.KeyService/RotateKey"
	Request any    // for a stream, its first message
	Unknown bool   // the call has failed, but one of its attempts may have been applied
}

type unknownOutcomeError struct{ err error }

func (e unknownOutcomeError) Error() string {
	return e.err.Error() + " (the change may have been applied)"
}

func (e unknownOutcomeError) Unwrap() error { return e.err }

// OutcomeUnknown reports whether a change may have been applied even though [Client.Call] returned err. This
// includes a rejection that follows an attempt with no response, because that attempt may have succeeded and
// caused the rejection.
func OutcomeUnknown(err error) bool { return errors.As(err, new(unknownOutcomeError)) }

// attempts tracks the attempts of one Call.
type attempts struct {
	mu        sync.Mutex
	id        string
	change    Change    // Method is empty for a read-only call
	uncertain time.Time // when the first attempt with an unknown outcome began
}

type attemptsKey struct{}

// begin returns the request ID if the request can change the mesh, and otherwise "".
func (a *attempts) begin(method string, req any) string {
	if a == nil || !mutates(method) || isDryRun(req) {
		return ""
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	if a.id == "" {
		a.id = rand.Text()
	}
	a.change = Change{Method: method, Request: req}
	return a.id
}

func mutates(method string) bool {
	row, known := rpctable.Of(method)
	return row.Mutates || !known
}

func isDryRun(req any) bool {
	if restore, ok := req.(*iapmeshv1.RestoreRequest); ok {
		req = restore.GetBegin().GetStatement()
	}
	r, ok := req.(interface{ GetDryRun() bool })
	return ok && r.GetDryRun()
}

// failed records the error of an attempt that reached a server.
func (a *attempts) failed(began time.Time, err error, trailer metadata.MD) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.uncertain.IsZero() && mayHaveChanged(err, trailer) {
		a.uncertain = began
	}
}

func mayHaveChanged(err error, trailer metadata.MD) bool {
	if values := trailer.Get(rpc.ChangedTrailer); len(values) > 0 {
		return values[0] != rpc.Unchanged
	}

	switch status.Code(err) {
	case codes.Unavailable:
		code := fault.CodeOf(fault.FromStatus(err))
		return code != diag.ErrorNotLeader && code != diag.ErrorNoLeader
	case codes.Canceled, codes.DeadlineExceeded, codes.Internal, codes.Unknown:
		return true
	}
	return false
}

// tooLate reports whether the leader may have forgotten an attempt, so that a retry could repeat the change.
func (a *attempts) tooLate() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	// Round drops the monotonic clock, which stops while a laptop sleeps.
	return !a.uncertain.IsZero() && time.Since(a.uncertain.Round(0)) > rpc.RetryWindow
}

// settle returns the call's final error. If report is not nil, settle calls it for a change that was or may
// have been applied.
func (a *attempts) settle(err error, report func(Change)) error {
	a.mu.Lock()
	change := a.change
	change.Unknown = err != nil && !a.uncertain.IsZero()
	a.mu.Unlock()

	if report != nil && change.Method != "" && (err == nil || change.Unknown) {
		report(change)
	}
	if change.Unknown {
		return unknownOutcomeError{err}
	}
	return err
}

// trackChange is an interceptor that adds the request ID to a mutating call, and records the outcome of the
// attempt.
func trackChange(
	ctx context.Context, method string, req, resp any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	a, _ := ctx.Value(attemptsKey{}).(*attempts)
	id := a.begin(method, req)
	if id == "" {
		return invoke(ctx, method, req, resp, conn, opts...)
	}

	var server grpcpeer.Peer // stays empty if nothing was sent
	var trailer metadata.MD
	began := time.Now()
	err := invoke(metadata.AppendToOutgoingContext(ctx, rpc.RequestIDHeader, id), method, req, resp, conn,
		append(slices.Clip(opts), grpc.Peer(&server), grpc.Trailer(&trailer))...)
	if err != nil && server.Addr != nil {
		a.failed(began, err, trailer)
	}
	return err
}

// trackStream is like trackChange, for streams. It sends no request ID, because the only mutating stream is a
// restore, which resumes where its last attempt stopped.
func trackStream(ctx context.Context, method string, s grpc.ClientStream) grpc.ClientStream {
	a, _ := ctx.Value(attemptsKey{}).(*attempts)
	if a == nil || !mutates(method) {
		return s
	}
	return &changeStream{ClientStream: s, attempts: a, method: method}
}

type changeStream struct {
	grpc.ClientStream
	attempts *attempts
	method   string

	first   sync.Once
	changes bool
}

func (s *changeStream) SendMsg(m any) error {
	s.first.Do(func() { s.changes = s.attempts.begin(s.method, m) != "" })
	return s.ClientStream.SendMsg(m)
}

func (s *changeStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err != nil && s.changes {
		s.attempts.failed(time.Now(), err, nil)
	}
	return err
}
