package control_test

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestInterceptorChecksCallerAndLeadership(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	call := func(method string, refusal error) (by string, err error) {
		check := &control.Administrators{Controller: w.Controller,
			Caller: func(context.Context) (control.Administrator, error) {
				return control.Administrator{Name: "admin/ana", Role: keyring.Owner}, refusal
			}}
		_, err = check.Unary(t.Context(), nil, &grpc.UnaryServerInfo{FullMethod: method},
			func(ctx context.Context, _ any) (any, error) { by = txn.Caller(ctx); return nil, nil })
		return by, err
	}
	const reads, writes = iapmeshv1.KeyService_ListKeys_FullMethodName, iapmeshv1.KeyService_IssueKey_FullMethodName

	by, err := call(reads, fault.New(fault.Denied, "a node"))
	wantKind(t, "a stranger", err, fault.Denied, "a node")
	if by != "" {
		t.Error("the handler ran for a caller who is not an administrator, want the call refused")
	}

	if by, err = call(reads, nil); err != nil || by != "admin/ana" {
		t.Errorf("read on a follower: caller = %q, error %v; want admin/ana and no error", by, err)
	}

	by, err = call(writes, nil)
	wantKind(t, "a change where another node leads", err, fault.Unavailable, "n-other")
	if by != "" {
		t.Error("a follower ran the handler of a write, want the call refused")
	}

	w.start()
	if by, err = call(writes, nil); err != nil || by != "admin/ana" {
		t.Errorf("write on the leader: caller = %q, error %v; want admin/ana and no error", by, err)
	}
}
