package control

import (
	"context"
	"path"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// recordSearch is the rate limiter's name for RecordReading calls that report a search. They have their own
// limit, so that a viewer's searches cannot prevent owners from reading recordings.
const recordSearch = "RecordSearch"

// searchLimit is the rate limit for recordSearch, whose records never use the spool's reserve.
var searchLimit = rpctable.Limit{Every: 20 * time.Millisecond, Burst: 2000} // read-only

type nodeCall struct{ node, call string }

// Limit is an interceptor that enforces rpctable's access rules and rate limits on calls from nodes. A failed
// call has written nothing and does not count toward the limit, because nodes retry it.
func (m *MeshServer) Limit(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	call := path.Base(info.FullMethod)
	rules, _ := rpctable.Of(info.FullMethod)
	if !rules.Nodes {
		return nil, fault.ToStatus(fault.New(fault.Denied, "%s: no node may call it", call))
	}

	limit := rules.Limit
	if reading, ok := req.(*iapmeshv1.RecordReadingRequest); ok && reading.GetSearch() != nil {
		call, limit = recordSearch, searchLimit
	}

	if !rules.Private {
		if err := m.refusePrivate(ctx, call); err != nil {
			return nil, fault.ToStatus(err)
		}
	}

	if limit.Every == 0 {
		return handler(ctx, req)
	}
	node, err := m.Caller(ctx)
	if err != nil {
		return nil, fault.ToStatus(err)
	}

	now := m.Controller.Now()
	place := m.Controller.calls.Of(nodeCall{node, call}, rate.Every(limit.Every), limit.Burst).ReserveN(now, 1)
	if wait := place.DelayFrom(now); wait > 0 {
		place.CancelAt(now)
		m.Controller.Provision.RefusedCalls.WithLabelValues(call).Inc()
		m.Controller.Logger.WarnContext(ctx, "a node exceeded its rate limit for writes",
			"peer", node, "call", call)
		return nil, fault.ToStatus(fault.New(fault.Exhausted, "node %s is calling %s too often: retry in %s",
			node, call, wait.Round(time.Second)))
	}

	resp, err := handler(ctx, req)
	if err != nil {
		place.CancelAt(now)
	}
	return resp, err
}

// refusePrivate returns Denied if the caller is a private node.
func (m *MeshServer) refusePrivate(ctx context.Context, call string) error {
	node, err := m.Caller(ctx)
	if err != nil {
		return err
	}
	if v := m.Controller.Source.Load(); v != nil && v.Keyring.IsPrivate(node) {
		return fault.New(fault.Denied, "node %s is private: it may not call %s", node, call)
	}
	return nil
}
