package integration_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func linkIn(s *iapmeshv1.Status, from, to string) *iapmeshv1.Link {
	all := s.GetLinks().GetLinks()
	if i := slices.IndexFunc(all, func(l *iapmeshv1.Link) bool { return l.From == from && l.To == to }); i >= 0 {
		return all[i]
	}
	return nil
}

func TestPartitionBetweenRegionsIsReportedAsLinkNotUpstreamFailure(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu")
	mesh.AddNode("oregon", "proxy").RestartWithProbes()
	mesh.AddNode("tokyo", "proxy").AwaitReady()
	route := fmt.Sprintf("{kind: Route, name: wiki, hosts: [%s], path: /wiki, allow: [{anyone: true}],\n"+
		"  upstreams: [{url: 'http://%s', region: tokyo}]}", nodetest.EchoHost, mesh.In("tokyo").Config().Listen.Ops)
	mesh.Apply(route)

	var status *iapmeshv1.Status
	awaitLink := func(want iapmeshv1.LinkState) {
		mesh.Eventually("the link from oregon to tokyo is "+want.String(), func() bool {
			status = mesh.Status()
			return linkIn(status, "oregon", "tokyo").GetState() == want
		})
	}
	wantMetric := func(series string) {
		mesh.Eventually(series, func() bool { return strings.Contains(mesh.Leader().Metrics(), series) })
	}

	heal := mesh.CutLink("oregon", "tokyo")
	awaitLink(iapmeshv1.LinkState_LINK_STATE_CUT)
	wantMetric(`iapmesh_link_up{from="oregon",to="tokyo"} 0`)
	if w := status.Warnings; len(w) != 1 || !strings.Contains(w[0].Text, "oregon cannot reach region tokyo") ||
		!slices.Contains(w[0].Objects, "route/wiki") {
		t.Errorf("warnings = %v, want one about the link and the route wiki", w)
	}

	wiki := must.Get(resource.Parse("mesh.yaml", []byte(route)))[0].Spec.(*resource.Route)
	if _, text := access.Health(access.UpstreamsIn(status)(wiki)); text != "unreachable from oregon (broken link)" {
		t.Errorf("the route's health = %q, want unreachable from oregon", text)
	}

	heal()
	awaitLink(iapmeshv1.LinkState_LINK_STATE_WORKING)
	wantMetric(`iapmesh_link_round_trip_seconds{from="oregon",to="tokyo"}`)
	if l := linkIn(status, "oregon", "tokyo"); l.RoundTrip.AsDuration() <= 0 {
		t.Errorf("link = %v, want a round-trip time", l)
	}
	awaitWarnings(t, mesh)
}

func TestStoppedVoterIsImmediatelyExcludedFromQuorumStatus(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartPatient(t, "eu", "us", "ap")
	mesh.AwaitVoters()
	follower := mesh.Follower()
	follower.AwaitReport()

	follower.Stop()

	if q := health.QuorumOf(mesh.Status()); q.Spare != 0 || q.Voting != 2 {
		t.Errorf("quorum = %+v, want two voters and none to spare", q)
	}
	if _, err := mesh.TryTransferLeadership(follower.Config().Name); !fault.Is(err, fault.Conflict) {
		t.Errorf("transfer to the stopped voter = %v, want a conflict", err)
	}
}

func TestProxyPartitionedOnlyFromLeaderIsReportedAsCutOff(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	mesh := nodetest.StartPatient(t, "eu", "us", "ap")
	oregon := mesh.AddNode("oregon", "proxy")
	oregon.AwaitReport()
	leader := mesh.Leader().Name

	defer mesh.CutLink("oregon", leader)()
	defer mesh.CutLink(leader, "oregon")()

	mesh.Eventually("oregon is cut off, and its link to the leader's region is cut", func() bool {
		return mesh.Node(oregon.Config().Name).CutOff &&
			linkIn(mesh.Status(), "oregon", leader).GetState() == iapmeshv1.LinkState_LINK_STATE_CUT
	})
}
