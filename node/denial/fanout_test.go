package denial_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/denial"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// region returns size nodes in one region, all with gossip addresses, and their names.
func region(name string, size int) (nodes []*keyring.Node, names []string) {
	for i := range size {
		id := fmt.Sprint(name, "-", i)
		names = append(names, id)
		nodes = append(nodes, &keyring.Node{ID: id, Name: id, Region: name,
			Addresses: keyring.Addresses{Mesh: id + ":7443", Gossip: id + ":7946"}})
	}
	return nodes, names
}

func TestDeadRegionDoesNotBlockDenialDeliveryToOtherRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dead, _ := region("dead", 3000)
		large, members := region("large", 2000)
		sites, _ := region("sites", 2000)
		for _, n := range sites {
			n.Addresses = keyring.Addresses{DialOut: true}
		}
		var callsToLarge atomic.Int32
		send := func(ctx context.Context, n *keyring.Node) (*iapmeshv1.DenyResponse, error) {
			switch n.Region {
			case "dead": // the region drops all packets
				<-ctx.Done()
				return nil, status.FromContextError(ctx.Err()).Err()
			case "large":
				callsToLarge.Add(1)
				return &iapmeshv1.DenyResponse{PassedOn: members}, nil
			}
			return &iapmeshv1.DenyResponse{}, nil
		}

		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		own, began := &iapmeshv1.DenyResponse{NodeId: "self", Region: "home"}, time.Now()
		denial.Forward(ctx, own, slices.Concat(dead, large, sites), send)

		// The dead region uses up the time, so not every node of the large region is confirmed.
		unconfirmed := len(large) - int(callsToLarge.Load())
		if !slices.Equal(own.ReachedRegions, []string{"home", "large", "sites"}) ||
			len(own.Unreached) != len(dead)+unconfirmed {
			t.Fatalf("reached regions = %v, unreached nodes = %d; want home, large and sites, and only dead or unconfirmed nodes unreached",
				own.ReachedRegions, len(own.Unreached))
		}
		if slices.ContainsFunc(own.Unreached[:len(dead)], func(n *iapmeshv1.UnreachedNode) bool {
			return n.Region != "dead"
		}) {
			t.Error("a node that gossip reaches is listed before a dead node, want the dead nodes first")
		}
		if took := time.Since(began); took > 2500*time.Millisecond || callsToLarge.Load() > 256 {
			t.Errorf("Forward took %s and made %d calls to the large region, want at most 2.5s and 256 calls",
				took, callsToLarge.Load())
		}
	})
}

func TestEachUnreachedNodeIsReportedWithReason(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		eu, _ := region("eu", 5)
		us, _ := region("us", 1)
		failures := map[string]codes.Code{"eu-1": codes.DeadlineExceeded, "eu-2": codes.PermissionDenied,
			"eu-3": codes.Unavailable, "eu-4": codes.Unavailable, "us-0": codes.Unavailable}
		send := func(_ context.Context, n *keyring.Node) (*iapmeshv1.DenyResponse, error) {
			if code, fails := failures[n.ID]; fails {
				return nil, status.Error(code, "not valid")
			}
			synctest.Wait() // wait until the other nodes have been called
			return &iapmeshv1.DenyResponse{PassedOn: []string{"eu-1", "eu-2", "eu-4", "us-0"}}, nil
		}

		own := &iapmeshv1.DenyResponse{NodeId: "self", Region: "home"}
		denial.Forward(t.Context(), own, slices.Concat(eu, us), send)

		got := map[string]string{}
		for _, n := range own.Unreached {
			got[n.Address] = n.Reason
		}
		want := map[string]string{
			"eu-1:7443": "it is down or unreachable; if it is running, it should receive the revocation by gossip",
			"eu-2:7443": "it rejected the revocation: not valid",
			"eu-3:7443": "it is down or unreachable",
			"eu-4:7443": "it is down or unreachable; if it is running, it should receive the revocation by gossip",
			"us-0:7443": "it is down or unreachable",
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("unreached nodes (-want +got):\n%s", diff)
		}
	})
}

func TestDenialIsSentDirectlyEvenToNodesReachableByGossip(t *testing.T) {
	t.Parallel()
	eu, members := region("eu", 1000)
	var calls atomic.Int32
	send := func(_ context.Context, n *keyring.Node) (*iapmeshv1.DenyResponse, error) {
		calls.Add(1)
		if n.ID == "eu-7" {
			return nil, status.Error(codes.Unavailable, "the port is closed")
		}
		return &iapmeshv1.DenyResponse{PassedOn: members}, nil
	}

	own := &iapmeshv1.DenyResponse{NodeId: "eu-0", Region: "eu", PassedOn: members}
	denial.Forward(t.Context(), own, eu, send)

	if len(own.Unreached) != 1 || own.Unreached[0].Name != "eu-7" || slices.Contains(own.PassedOn, "eu-7") ||
		!slices.Contains(own.PassedOn, "eu-8") || calls.Load() != 999 {
		t.Errorf("after %d calls, unreached nodes = %v; want 999 calls and only eu-7 unreached",
			calls.Load(), own.Unreached)
	}
}
