package admincmd

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// denyTimeout limits the call to one node. The node may spend half of this time forwarding the denial.
	denyTimeout = 16 * time.Second
	// nodesPerRegion limits how many unreached nodes per region the CLI contacts directly, and how many it
	// prints.
	nodesPerRegion = 5
	regionsInLine  = 20
)

// plainAddress matches a HOST:PORT that is safe to paste into a shell. Nodes choose their own addresses.
var plainAddress = lazy.MustCompile(`^[\w.:%\[\]-]+$`)

// denialReach describes how far a signed denial has propagated. It is empty if no node has forwarded the
// denial.
type denialReach struct {
	// Regions in which at least one node has the denial.
	ReachedRegions []string `json:"reached_regions,omitempty"`
	// Regions in which no node is known to have the denial.
	UnreachedRegions []string `json:"unreached_regions,omitempty"`
	// Nodes that lack the denial, in any region.
	UnreachedNodes []unreachedNode `json:"unreached_nodes,omitempty"`
	Remedy         string          `json:"remedy,omitempty"`
}

type unreachedNode struct {
	ID      string `json:"id"`
	Name    string `json:"name"`
	Region  string `json:"region"`
	Address string `json:"address,omitempty"` // for --address; empty for a proxy behind NAT
	Reason  string `json:"reason"`
}

// denialSender delivers the signed denials of one command.
type denialSender struct {
	client   *profile.Client
	denials  [][]byte
	anywhere bool // whether the addresses come from --address, so any node may respond
}

// denialTarget is a node to call. Its ID and region are empty if only the address is known.
type denialTarget struct{ id, region, address string }

// send calls all targets concurrently. It returns either a response or an error for each target.
func (s denialSender) send(ctx context.Context, targets []denialTarget) ([]*iapmeshv1.DenyResponse, []error) {
	ctx, cancel := context.WithTimeout(ctx, denyTimeout)
	defer cancel()

	answers, errs := make([]*iapmeshv1.DenyResponse, len(targets)), make([]error, len(targets))
	var group sync.WaitGroup
	for i, target := range targets {
		group.Go(func() { answers[i], errs[i] = s.sendTo(ctx, target) })
	}
	group.Wait()
	return answers, errs
}

// sendTo sends all denials to one node and merges the responses. A node that missed any of the denials is
// reported as unreached.
func (s denialSender) sendTo(ctx context.Context, target denialTarget) (*iapmeshv1.DenyResponse, error) {
	answers := make([]*iapmeshv1.DenyResponse, len(s.denials))
	var group errgroup.Group
	for i, raw := range s.denials {
		deny := func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
			answers[i], err = iapmeshv1.NewRevocationServiceClient(conn).Deny(ctx,
				&iapmeshv1.DenyRequest{Denial: raw, Confirm: s.anywhere}, o...)
			return err
		}
		group.Go(func() error {
			if s.anywhere {
				return s.client.CallAnyNode(ctx, target.address, deny)
			}
			return s.client.CallNode(ctx, target.id, target.address, deny)
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}

	all := answers[0]
	for _, answer := range answers[1:] {
		all.Unreached = append(all.Unreached, answer.Unreached...)
		all.ReachedRegions = slices.DeleteFunc(all.ReachedRegions, func(region string) bool {
			return !slices.Contains(answer.ReachedRegions, region)
		})
	}
	return all, nil
}

// reachRemaining combines the responses from the addresses already tried, and then directly calls the nodes
// that were missed. This reaches nodes across a partition that does not affect the CLI.
func (s denialSender) reachRemaining(
	ctx context.Context, answers []*iapmeshv1.DenyResponse, tried []string,
) denialReach {
	if !slices.ContainsFunc(answers, hasForwarded) {
		return denialReach{}
	}
	c := newDenialCoverage(answers)
	if s.anywhere { // an unverified node must not choose where the CLI connects
		return c.reach()
	}

	var targets []denialTarget
	count := map[string]int{}
	for _, n := range c.missing {
		if n.Address != "" && !slices.Contains(tried, n.Address) && count[n.Region] < nodesPerRegion {
			count[n.Region]++
			targets = append(targets, denialTarget{n.ID, n.Region, n.Address})
		}
	}

	answers, _ = s.send(ctx, targets) // a node that fails again keeps its original reason
	for i, answer := range answers {
		// Unlike a control node, a directly contacted node is trusted to report only on its own region.
		if answer != nil {
			c.add(answer, []string{targets[i].region})
		}
	}
	return c.reach()
}

func hasForwarded(answer *iapmeshv1.DenyResponse) bool { return len(answer.GetReachedRegions()) > 0 }

// denialCoverage tracks the nodes that no response has confirmed as reached.
type denialCoverage struct {
	reached map[string]bool // by region
	missing []unreachedNode
}

// newDenialCoverage combines responses, skipping any that are nil.
func newDenialCoverage(answers []*iapmeshv1.DenyResponse) *denialCoverage {
	c, listed := &denialCoverage{reached: map[string]bool{}}, map[string]bool{}
	for _, answer := range answers {
		for _, n := range answer.GetUnreached() {
			if !listed[n.NodeId] {
				listed[n.NodeId] = true
				c.missing = append(c.missing, unreachedNode{ID: n.NodeId, Name: n.Name, Region: n.Region,
					Address: plainAddress.Compiled().FindString(n.Address), Reason: n.Reason})
			}
		}
	}

	for _, answer := range answers {
		if answer != nil {
			c.add(answer, append([]string{answer.Region}, answer.ReachedRegions...))
		}
	}
	return c
}

// add updates the coverage of the given regions from a response.
func (c *denialCoverage) add(answer *iapmeshv1.DenyResponse, regions []string) {
	covered, missed := map[string]bool{}, map[string]bool{}
	for _, region := range regions {
		covered[region], c.reached[region] = true, true
	}
	for _, n := range answer.Unreached {
		missed[n.NodeId] = true
	}

	c.missing = slices.DeleteFunc(c.missing, func(n unreachedNode) bool {
		switch {
		case !covered[n.Region]:
			return false
		case hasForwarded(answer):
			return !missed[n.ID]
		default:
			return n.ID == answer.NodeId || slices.Contains(answer.PassedOn, n.Name)
		}
	})
}

func (c *denialCoverage) reach() denialReach {
	out := denialReach{ReachedRegions: slices.Sorted(maps.Keys(c.reached)), UnreachedNodes: c.missing}
	// Use a stable sort, because the responses list each region's most urgent nodes first.
	slices.SortStableFunc(out.UnreachedNodes,
		func(a, b unreachedNode) int { return strings.Compare(a.Region, b.Region) })

	for _, n := range out.UnreachedNodes {
		if !c.reached[n.Region] {
			out.UnreachedRegions = append(out.UnreachedRegions, n.Region)
		}
	}
	out.UnreachedRegions = slices.Compact(out.UnreachedRegions)
	return out
}

// hasAddressFlag reports whether the command for a kind of denial supports --address.
func hasAddressFlag(kind keyring.DenialKind) bool {
	return kind != keyring.DenyKey && kind != keyring.DenyAdmin
}

// remedyFor returns advice about the nodes that may not have received a denial, or "" if there are none.
func remedyFor(d *denialResult) string {
	rerun := "rerun the command from a machine that can reach them and a control node."
	if hasAddressFlag(d.Kind) {
		rerun = "rerun the command for " + d.Value + " with --address HOST:PORT, from a machine that can reach them."
	}

	switch {
	case len(d.ReachedRegions) == 0:
		return "Other regions may not have this revocation yet, because no node confirmed that it forwarded " +
			"it. If some regions have no running control node, " + rerun
	case len(d.UnreachedNodes) == 0:
		return ""
	}

	var remedies []string
	if slices.ContainsFunc(d.UnreachedNodes, func(n unreachedNode) bool { return n.Address != "" }) {
		remedies = append(remedies, "If the unreached nodes are running, or start before a leader is available, "+rerun)
	}
	if slices.ContainsFunc(d.UnreachedNodes, func(n unreachedNode) bool { return n.Address == "" }) {
		remedies = append(remedies, "A proxy behind NAT only gets requests through other proxies, so make sure "+
			"that those proxies have the revocation.")
	}
	return strings.Join(remedies, " ")
}

// reachLines prints the regions that a denial has reached, and every region in which some node may not have
// received it.
func reachLines(t *cli.Table, d *denialResult) {
	if len(d.ReachedRegions) > 0 {
		label := "regions reached"
		if len(d.GivenTo) > 0 {
			label += " (unverified)"
		}
		t.Line("%s: %s", label, phrase.Some(d.ReachedRegions, regionsInLine))
	}

	if len(d.GivenTo) > 0 && len(d.UnreachedNodes) > 0 {
		t.Line("The following nodes could not be reached from %s, but may be healthy. If the revocation is "+
			"already committed, the nodes that have confirmed it need nothing more.", strings.Join(d.GivenTo, ", "))
	}

	byRegion := map[string][]unreachedNode{}
	for _, n := range d.UnreachedNodes {
		byRegion[n.Region] = append(byRegion[n.Region], n)
	}
	for _, region := range slices.Sorted(maps.Keys(byRegion)) {
		if slices.Contains(d.UnreachedRegions, region) {
			t.Styled(cli.Yellow, "region %s was not reached:", region)
		} else {
			t.Styled(cli.Yellow, "region %s was reached, except for:", region)
		}

		nodes := byRegion[region]
		for _, n := range nodes[:min(len(nodes), nodesPerRegion)] {
			where := cmp.Or(n.Address, "behind NAT")
			if n.Address != "" && hasAddressFlag(d.Kind) {
				where = "--address " + shell.Quote(n.Address)
			}
			t.Line("  %s (%s): %s", n.Name, where, n.Reason)
		}
		if len(nodes) > nodesPerRegion {
			t.Line("  and %d more; -o json lists all nodes", len(nodes)-nodesPerRegion)
		}
	}

	if d.Remedy != "" {
		t.Styled(cli.Yellow, "%s", d.Remedy)
	}
}
