// Package webtest builds requests for testing console pages without a mesh.
package webtest

import (
	"context"
	"net/http/httptest"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewRequest returns a GET request from an owner, in a mesh that has the given nodes and no configuration.
// The fake leader responds to GetStatus with status, and to other calls with empty responses.
func NewRequest(target string, nodes map[string]*keyring.Node, status *iapmeshv1.Status) *web.Request {
	return &web.Request{
		Request: httptest.NewRequestWithContext(context.Background(), "GET", target, nil),
		Session: &session.Session{Role: keyring.Owner},
		Env: &web.Env{Now: time.Now, Leader: leader{status: status},
			ViewAge: func() (time.Duration, bool) { return 0, true }},
		View: &state.View{Config: &resource.Configuration{},
			Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: nodes})},
	}
}

type leader struct {
	grpc.ClientConnInterface
	status *iapmeshv1.Status
}

func (l leader) CallConn(ctx context.Context, f rpc.Func) error { return f(ctx, l) }

func (l leader) Invoke(_ context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
	if resp, ok := reply.(*iapmeshv1.GetStatusResponse); ok {
		resp.Status = l.status
	}
	return nil
}
