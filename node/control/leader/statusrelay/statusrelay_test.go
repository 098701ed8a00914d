package statusrelay_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/statusrelay"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// follower fakes the dependencies of a Relay on a follower node. Its view is one commit behind the
// leader's.
type follower struct {
	grpc.ClientConnInterface

	nodes         map[string]*keyring.Node
	engineErr     error
	leaderErr     error
	leaderDelay   time.Duration
	dropsPackets  bool
	lags          bool
	commitRevokes bool // the commit that the follower has not yet applied revokes the caller

	caughtUp bool
}

func (f *follower) Load() *state.View {
	return &state.View{Keyring: &keyring.Snapshot{Contents: keyring.Contents{Nodes: f.nodes}},
		Config: new(resource.Configuration)}
}

func (f *follower) WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error) {
	if f.lags {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	f.caughtUp = at.Index == 1
	return f.Load(), nil
}

func (f *follower) Invoke(ctx context.Context, _ string, _, resp any, _ ...grpc.CallOption) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(f.leaderDelay):
	}
	resp.(*iapmeshv1.GetStatusResponse).Status = &iapmeshv1.Status{Revision: &iapmeshv1.Revision{Index: 1}}
	return f.leaderErr
}

func (f *follower) Close() error { return nil }

func (f *follower) relay() *statusrelay.Relay {
	return statusrelay.New(statusrelay.Config{
		NodeID: "n-follower", Views: f, Now: time.Now,
		TimeLeft:     func() string { return "" },
		ViewAge:      func() (time.Duration, bool) { return 0, false },
		EngineHealth: func() error { return f.engineErr },
		Connect: func(ctx context.Context, _, _ string) (statusrelay.Conn, error) {
			if f.dropsPackets {
				<-ctx.Done()
			}
			return f, ctx.Err()
		},
		Authorize: func(context.Context) error {
			if f.commitRevokes && f.caughtUp {
				return fault.New(fault.Denied, "revoked")
			}
			return nil
		},
	})
}

func TestFollowerRelaysStatusOrFallsBackWithoutLeader(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		follower follower
		want     string
		after    time.Duration
	}{
		"healthy":         {follower{}, "complete", 0},
		"slow leader":     {follower{leaderDelay: 5 * time.Second}, "complete", 5 * time.Second},
		"vanished leader": {follower{dropsPackets: true}, "partial", 2 * time.Second},
		"deposed leader":  {follower{leaderErr: status.Error(codes.Unavailable, "")}, "partial", 0},
		"etcd is down":    {follower{engineErr: errors.New("timeout"), dropsPackets: true}, "partial", 0},
		"stale view":      {follower{lags: true}, "redirect", 2 * time.Second},
		"just revoked":    {follower{commitRevokes: true}, "denied", 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began, notLeader := time.Now(), &txn.NotLeaderError{ID: "n-leader"}
				s, err := tc.follower.relay().Status(t.Context(), &iapmeshv1.GetStatusRequest{AnyNode: true}, notLeader)

				is := map[string]bool{
					"complete": err == nil && !s.WithoutLeader,
					"partial":  err == nil && s.WithoutLeader && s.Leader == "" && s.ViewAge == nil,
					"redirect": errors.Is(err, notLeader),
					"denied":   fault.Is(err, fault.Denied),
				}
				if took := time.Since(began); !is[tc.want] || took != tc.after {
					t.Errorf("Status = %v, %v after %s, want outcome %q after %s", s, err, took, tc.want, tc.after)
				}
			})
		})
	}
}

func TestPartialStatusSelectsNodes(t *testing.T) {
	t.Parallel()
	f := &follower{nodes: map[string]*keyring.Node{}}
	for i := range 60 {
		id := fmt.Sprint(i)
		f.nodes[id] = &keyring.Node{ID: id, Region: []string{"eu", "us"}[i%2], State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleProxy}}
	}
	f.nodes["0"].Roles = []keyring.Role{keyring.RoleControl}
	f.nodes["2"].State = keyring.NodeLeft

	for want, req := range map[string]*iapmeshv1.GetStatusRequest{
		"60 listed, 0 gone":               {},
		"59 listed, 1 gone":               {OmitGone: true},
		"1 listed, 1 gone, eu 29, us 30":  {Summary: true},
		"31 listed, 1 gone, eu 29, us 30": {Summary: true, Region: "us"},
	} {
		req.AnyNode = true
		s := must.Get(f.relay().Status(t.Context(), req, new(txn.NotLeaderError)))

		got := fmt.Sprintf("%d listed, %d gone", len(s.Nodes), s.NodesGone)
		for _, r := range s.Regions {
			got += fmt.Sprintf(", %s %d", r.Name, r.Nodes)
		}
		if got != want {
			t.Errorf("Status(%v): nodes = %s, want %s", req, got, want)
		}
	}
}
