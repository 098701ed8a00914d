package main

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// busyLeader is the leader of a large mesh, in which proxy px-1 has just fallen behind.
type busyLeader struct {
	v1.UnimplementedClusterServiceServer
	v1.UnimplementedKeyServiceServer
	v1.UnimplementedRevocationServiceServer

	fullStatuses, revocations, lookups atomic.Int32
}

func (b *busyLeader) run(t *testing.T, line string) (status int, output string) {
	t.Helper()
	s := &scriptedLeader{t: t}
	s.serve(func(server *grpc.Server) {
		v1.RegisterClusterServiceServer(server, b)
		v1.RegisterKeyServiceServer(server, b)
		v1.RegisterRevocationServiceServer(server, b)
	})

	var out, errs strings.Builder
	status = run(t.Context(), append(strings.Fields(line), "--profile", s.profile), strings.NewReader(""), &out,
		&errs)
	return status, out.String() + errs.String()
}

func (*busyLeader) Revoke(context.Context, *v1.RevokeRequest) (*v1.RevokeResponse, error) {
	return &v1.RevokeResponse{Resolved: "n-2", Rollout: &v1.Rollout{Complete: true, InForce: 4999,
		Behind: []*v1.NodeBehind{{NodeId: "n-1", Name: "px-1", Region: "eu-west"}}}}, nil
}

// WatchRollout never reports progress.
func (*busyLeader) WatchRollout(
	_ *v1.WatchRolloutRequest, s grpc.ServerStreamingServer[v1.WatchRolloutResponse],
) error {
	return timeOut(s.Context())
}

func (b *busyLeader) GetStatus(_ context.Context, req *v1.GetStatusRequest) (*v1.GetStatusResponse, error) {
	if !req.Summary {
		b.fullStatuses.Add(1)
	}
	lagging := &v1.NodeStatus{Node: &v1.Node{Id: "n-1"}, Live: true}
	return &v1.GetStatusResponse{Status: &v1.Status{Nodes: []*v1.NodeStatus{lagging}}}, nil
}

// RevokeKey makes its first call time out.
func (b *busyLeader) RevokeKey(ctx context.Context, _ *v1.RevokeKeyRequest) (*v1.RevokeKeyResponse, error) {
	if b.revocations.Add(1) == 1 {
		return nil, timeOut(ctx)
	}
	key := &v1.ProvisioningKey{Id: "fleet", Cascade: v1.Cascade_CASCADE_KILL}
	return &v1.RevokeKeyResponse{Key: key, Blast: &v1.BlastRadius{}}, nil
}

// GetKey makes its first call time out.
func (b *busyLeader) GetKey(ctx context.Context, _ *v1.GetKeyRequest) (*v1.GetKeyResponse, error) {
	if b.lookups.Add(1) == 1 {
		return nil, timeOut(ctx)
	}
	return &v1.GetKeyResponse{Key: &v1.ProvisioningKey{Id: "fleet", Cascade: v1.Cascade_CASCADE_KILL}}, nil
}

// timeOut returns once the caller has given up.
func timeOut(ctx context.Context) error {
	<-ctx.Done()
	<-time.After(time.Second) // the server's deadline can pass just before the caller's
	return fault.Wrap(fault.Unavailable, ctx.Err())
}

func TestRevokeListsLaggingNodesWithoutFetchingFullStatus(t *testing.T) {
	t.Parallel()
	leader := &busyLeader{}
	status, output := leader.run(t, "revoke node n-2 --timeout 5m --wait --wait-timeout 1s")
	if status != 1 || leader.fullStatuses.Load() > 0 || !strings.Contains(output, "allow access: px-1") {
		t.Errorf("exit status = %d after %d full status requests, want 1, none, and the lagging node; output:\n%s",
			status, leader.fullStatuses.Load(), output)
	}
}

func TestCascadingKeyRevocationSurvivesOneTimedOutLookup(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	if status, output := new(busyLeader).run(t, "revoke key fleet --cascade kill --timeout 10s"); status != 0 {
		t.Errorf("exit status = %d, want 0; output:\n%s", status, output)
	}
}
