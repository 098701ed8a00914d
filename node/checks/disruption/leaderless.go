package disruption

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	electionWithin = 10 * time.Second // how long Ask waits for a leader once a follower has answered
	probeWithin    = 5 * time.Second
)

// Ask fetches the status, and judges the plan. Without a leader, it calls the nodes to find out which of them
// run. It fails if no control node answers.
func Ask(ctx context.Context, mesh *profile.Client, p Plan) ([]Objection, error) {
	status, err := mesh.Status(ctx, &iapmeshv1.GetStatusRequest{}, electionWithin)
	if status == nil {
		return nil, err
	}

	if status.WithoutLeader {
		o := newOutage(status, p)
		var probes sync.WaitGroup
		for _, n := range o.members {
			if o.goesDown(n) || slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_AGGREGATOR) {
				probes.Go(func() { n.Live = answers(ctx, mesh, n.Node) })
			}
		}
		probes.Wait()
	}
	return Judge(status, p), nil
}

// answers reports whether a node responds to a call, even with a refusal. The call outlives ctx, because the
// wait for a leader may have used it up, and a running node must not pass for one that is down.
func answers(ctx context.Context, mesh *profile.Client, n *iapmeshv1.Node) bool {
	if n.Addresses.GetMesh() == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeWithin)
	defer cancel()

	err := mesh.CallNode(ctx, n.Id, n.Addresses.Mesh,
		func(ctx context.Context, conn grpc.ClientConnInterface, options ...grpc.CallOption) error {
			cluster := iapmeshv1.NewClusterServiceClient(conn)
			_, err := cluster.ListMembers(ctx, &iapmeshv1.ListMembersRequest{}, options...)
			return err
		})
	return !fault.Is(err, fault.Unavailable)
}

// withoutLeader lets only nodes that are down stop, and keeps the disks that the mesh needs to recover.
func (o outage) withoutLeader() (objections []Objection) {
	isLive := func(n node) bool { return n.Live }
	if running := where(o.down, isLive); len(running) > 0 {
		objections = append(objections, Objection{Code: NoLeader, Text: "The mesh has no leader, so only a node " +
			"that is down may stop, and these nodes run: " + names(running) + ". Restore the quorum first."})
	}

	// An administrator needs a route only to the control nodes, so the silence of other nodes proves nothing.
	silent := where(o.down, func(n node) bool {
		return !n.Live && !slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_CONTROL)
	})
	if len(silent) > 0 {
		objections = append(objections, Objection{Code: NoLeader, Unsure: true,
			Text: "The mesh has no leader, so only a node that is down may stop. These nodes do not answer, but may " +
				"be running: " + names(silent) + "."})
	}

	erased := withRole(o.erased, iapmeshv1.Role_ROLE_CONTROL)
	if len(erased) > 0 && 2*len(erased) >= len(withRole(o.members, iapmeshv1.Role_ROLE_CONTROL)) {
		objections = append(objections, Objection{Code: Quorum, Text: "Without the data of " + names(erased) +
			", the quorum cannot return. Start them, or run iapmesh recover on a remaining control node first."})
	}

	others := where(withRole(o.members, iapmeshv1.Role_ROLE_AGGREGATOR), not(o.isErased))
	if !slices.ContainsFunc(others, isLive) {
		for _, n := range withRole(o.erased, iapmeshv1.Role_ROLE_AGGREGATOR) {
			objections = append(objections,
				Objection{Code: AuditRecords, Text: onlyCopy(n) + noOtherAggregator(others)})
		}
	}
	return objections
}
