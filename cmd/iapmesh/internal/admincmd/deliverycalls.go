package admincmd

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Timeouts for one attempt to reach the lagging nodes, depending on whether any of them is running.
const (
	runningTimeout = 6 * time.Second
	downTimeout    = 2 * time.Second
)

// sign signs the denials, if the profile is a stored one.
func (d *delivery) sign() error {
	client, err := d.c.Connect()
	if err != nil || d.c.Profile.Session != nil {
		return err
	}

	for _, denial := range d.denials {
		// A signed denial is small. The commit has the reason, but an address is part of the block.
		raw, err := signDenial(d.c.Profile, denial, client.Epoch())
		if err != nil {
			denial.Reason = ""
			raw, err = signDenial(d.c.Profile, denial, client.Epoch())
		}
		if err != nil {
			denial.Addresses, d.partial = "", true
			raw, err = signDenial(d.c.Profile, denial, client.Epoch())
		}
		if err != nil {
			return err
		}
		d.signed = append(d.signed, raw)
	}
	return nil
}

// contact makes one attempt to get confirmations from lagging nodes. It calls the nodes themselves, which the
// CLI may reach when no other node can. With a signed revocation, it also calls the control nodes, which
// forward the revocation to every node that they reach, so that gossip carries it on in any region.
func (d *delivery) contact(ctx context.Context, nodes []*iapmeshv1.NodeBehind) {
	if len(nodes) == 0 || ctx.Err() != nil {
		return
	}

	targets, timeout := d.targets(nodes), downTimeout
	if slices.ContainsFunc(nodes, func(n *iapmeshv1.NodeBehind) bool { return !d.isDown(n) }) {
		timeout = runningTimeout
		for _, address := range d.c.Profile.ControlNodes {
			if d.signed != nil {
				targets = append(targets, deliveryTarget{denialTarget: denialTarget{address: address}})
			}
		}
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var mu sync.Mutex
	var calls sync.WaitGroup
	for _, target := range targets {
		calls.Go(func() {
			answer, err := d.call(ctx, target)

			mu.Lock()
			defer mu.Unlock()
			d.record(target, answer, err, nodes)
			if !slices.ContainsFunc(nodes, func(n *iapmeshv1.NodeBehind) bool { return !d.confirmed[n.NodeId] }) {
				cancel()
			}
		})
	}
	calls.Wait()

	confirmed := slices.DeleteFunc(nodes, func(n *iapmeshv1.NodeBehind) bool { return !d.confirmed[n.NodeId] })
	if len(confirmed) > 0 {
		d.c.Note("confirmed directly, but not yet to the leader: %s", namesOf(confirmed))
	}
}

// deliveryTarget is a lagging node, or a control node if its ID is empty.
type deliveryTarget struct {
	denialTarget
	removed bool // the mesh no longer trusts the node, so only CallAnyNode connects to it
}

// targets chooses a few nodes of each region to call, running nodes first. The choice is otherwise random, so
// that the next attempt calls other nodes.
func (d *delivery) targets(nodes []*iapmeshv1.NodeBehind) (targets []deliveryTarget) {
	var running, down []*iapmeshv1.NodeBehind
	for _, i := range rand.Perm(len(nodes)) { //nolint:gosec // the order is no secret
		if d.isDown(nodes[i]) {
			down = append(down, nodes[i])
		} else {
			running = append(running, nodes[i])
		}
	}

	inRegion := map[string]int{}
	for _, n := range append(running, down...) {
		address := n.HeardAt
		if addresses := d.status[n.NodeId].GetNode().GetAddresses(); !addresses.GetDialOut() {
			address = cmp.Or(address, addresses.GetMesh())
		}

		if plainAddress.MatchString(address) && inRegion[n.Region] < nodesPerRegion && len(targets) < maxLagging {
			inRegion[n.Region]++
			targets = append(targets, deliveryTarget{denialTarget{n.NodeId, n.Region, address}, n.HeardAt != ""})
		}
	}
	return targets
}

// call sends the signed revocation to a node. Without a signature, it asks whether the node has received the
// revocation in another way. The response is nil unless the node has the revocation.
func (d *delivery) call(ctx context.Context, to deliveryTarget) (*iapmeshv1.DenyResponse, error) {
	if d.signed != nil {
		return denialSender{client: d.c.Client, denials: d.signed, anywhere: to.removed}.sendTo(ctx, to.denialTarget)
	}

	var list *iapmeshv1.ListRevocationsResponse
	err := d.c.Client.CallNode(ctx, to.id, to.address,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
			list, err = iapmeshv1.NewRevocationServiceClient(conn).ListRevocations(ctx,
				&iapmeshv1.ListRevocationsRequest{}, o...)
			return err
		})
	if err != nil || !d.isListed(list) {
		return nil, err
	}
	return &iapmeshv1.DenyResponse{NodeId: to.id}, nil
}

// isListed reports whether a node's list of revoked users, sessions and devices includes the revocation.
func (d *delivery) isListed(list *iapmeshv1.ListRevocationsResponse) bool {
	contents := keyring.Contents{Revocations: keyring.NoRevocations()}
	for _, s := range list.Revocations {
		if r := state.RevocationOf(s.Revocation, revision.Revision{}); contents.Revocations[r.Kind] != nil {
			contents.Revocations[r.Kind][r.Value] = r
		}
	}

	listed := keyring.NewSnapshot(revision.Revision{}, contents)
	return !slices.ContainsFunc(d.denials, func(denial keyring.SignedDenial) bool {
		_, listable := denial.Kind.RevocationKind()
		return !listable || !listed.Refuses(&denial.Denial)
	})
}

// record notes what the result of one call proves about the lagging nodes.
func (d *delivery) record(
	from deliveryTarget, answer *iapmeshv1.DenyResponse, err error, nodes []*iapmeshv1.NodeBehind,
) {
	// A node without the control role refuses a profile from "iapmesh login", but thereby shows that it runs.
	if from.id != "" && (!fault.Is(err, fault.Unavailable) || cli.RefusesProfile(err)) {
		d.answered[from.id] = true
	}
	if answer == nil {
		return
	}

	unreached := map[string]bool{}
	for _, n := range answer.Unreached {
		unreached[n.NodeId] = true
	}
	for _, n := range nodes {
		if n.NodeId == from.id || hasForwarded(answer) && !unreached[n.NodeId] && d.speaksFor(from, answer, n) {
			d.answered[n.NodeId], d.confirmed[n.NodeId] = true, !d.partial
		}
	}
}

// speaksFor reports whether a node that has forwarded the revocation would list n if it had not reached n. A
// control node is trusted to report on all regions, and any other node only on its own.
func (d *delivery) speaksFor(from deliveryTarget, answer *iapmeshv1.DenyResponse, n *iapmeshv1.NodeBehind) bool {
	if from.removed || n.HeardAt != "" || from.id != "" && from.region != n.Region {
		return false
	}

	// A node that is cut off does not know the nodes that have joined since.
	forwarder, node := d.status[cmp.Or(from.id, answer.NodeId)], d.status[n.NodeId].GetNode()
	return node != nil && (forwarder.GetLeader() ||
		state.Time(node.EnrolledAt).Before(state.Time(forwarder.GetReportedAt())))
}
