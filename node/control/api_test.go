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

func TestEachCallOfAnAdministratorIsChecked(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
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
		t.Error("the call of a stranger was answered")
	}

	if by, err = call(reads, nil); err != nil || by != "admin/ana" {
		t.Errorf("a node that does not lead answers %q: %v", by, err)
	}

	by, err = call(writes, nil)
	wantKind(t, "a change where another node leads", err, fault.Unavailable, "n-other")
	if by != "" {
		t.Error("a node that does not lead took a change")
	}

	w.start()
	if by, err = call(writes, nil); err != nil || by != "admin/ana" {
		t.Errorf("the leader answers %q: %v", by, err)
	}
}
