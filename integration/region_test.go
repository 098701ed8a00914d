package integration_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// pinUpstreamsToRegion configures all upstreams as reachable from only one region. The header
// X-Iapmesh-Region tells the applications which region's node has connected to them.
func pinUpstreamsToRegion(mesh *nodetest.Mesh, region string) {
	mesh.Apply(strings.ReplaceAll(mesh.Configuration(), "upstreams: [{", "upstreams: [{region: "+region+", "))
}

func TestRegionalUpstreamIsServedFromEveryRegion(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	here, there := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	pinUpstreamsToRegion(mesh, there.Name)
	ana := here.SignIn("ana@example.com")

	for _, region := range mesh.Regions() {
		if echo := region.Verifies(ana); echo.ServedBy != there.Name {
			t.Errorf("request through %s reached the application from region %q, want us-east", region.Name, echo.ServedBy)
		}
	}
	stream := here.Stream(ana)

	mesh.Eventually("both nodes have an audit record of each request that names the other node", func() bool {
		sent, received := map[string]bool{}, map[string]bool{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision", Route: "echo"}) {
			switch d := scenario.Decode(t, r); {
			case d.Destination == "node://us-east-1":
				sent[d.RequestID] = true
			case d.Detail["from_node"] == "eu-west-1" && d.Region == there.Name && d.Decision == audit.Allow:
				received[d.RequestID] = true
			}
		}
		for _, a := range ana.Answers(here) {
			if a.Status == http.StatusOK && (!sent[a.Request] || !received[a.Request]) {
				return false
			}
		}
		return len(sent) > 1
	})

	mesh.Revoke(ana)
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("the stream stays open after the user was revoked, want it closed")
	}
	here.EventuallyRefuses(ana)

	bob := here.SignIn("bob@example.com")
	stream = here.Stream(bob)
	mesh.RevokeNode("us-east-1")
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("the stream stays open after the node in the upstream's region was revoked, want it closed")
	}
	mesh.Eventually("requests get 502, because no other node may connect to the upstream", func() bool {
		return bob.Poll(here, nodetest.EchoHost, "/") == http.StatusBadGateway
	})
}
