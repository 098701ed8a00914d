package main

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestBlockWithoutQuorumReachesEveryRegion(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.AwaitVoters()
	edge := mesh.AddNodeWith("edge", nodetest.NodeOptions{Region: "eu-west"})
	remote, island := mesh.AddNodeWith("remote", nodetest.NodeOptions{}), mesh.AddNodeWith("island", nodetest.NodeOptions{})
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Key: mesh.IssuePrivateKey("plant", "echo")})
	ana, bob := mesh.In("us-east").SignIn("ana@example.com"), mesh.In("us-east").SignIn("bob@example.com")
	mallory := mesh.In("us-east").SignIn("mallory@example.com")
	proxies := []*nodetest.Region{edge, remote, island}
	for _, proxy := range proxies {
		proxy.EventuallyServes(ana)
		proxy.EventuallyServes(bob)
	}

	line := newCommandLine(t, mesh)
	line.eventually([]string{`"complete"`}, "get", "connections", "-o", "json") // waits until the plant has connected
	line.eventually([]string{"3 of 3"}, "status")                               // lets the profile learn the control nodes' addresses
	block := func(wantStatus int, args ...string) string {
		t.Helper()
		var out, errs strings.Builder
		args = append([]string{"revoke", "user", "--block", "--profile", line.profile, "--timeout", "1s"}, args...)
		if status := run(t.Context(), args, strings.NewReader(""), &out, &errs); status != wantStatus {
			t.Fatalf("revoke user: exit status = %d, want %d:\n%s%s", status, wantStatus, out.String(), errs.String())
		}
		return out.String()
	}

	// Only the CLI can reach the island, and only nodes can reach the plant.
	mesh.Cut("island")
	mesh.In("eu-west").Stop()
	mesh.In("ap-south").Stop()
	out := block(4, ana.Subject, "-o", "json")

	var got struct {
		Reached   []string `json:"reached_regions"`
		Unreached []string `json:"unreached_regions"`
		Remedy    string
	}
	if err := json.Unmarshal([]byte(out), &got); err != nil || !strings.Contains(got.Remedy, "--address") ||
		!slices.Equal(got.Reached, []string{"eu-west", "island", "plant", "remote", "us-east"}) ||
		!slices.Equal(got.Unreached, []string{"ap-south"}) {
		t.Errorf("revoke user -o json: error %v, output %s; want every region but ap-south reached, and an --address remedy",
			err, out)
	}
	for _, proxy := range proxies {
		proxy.Serves(ana, http.StatusUnauthorized)
		proxy.Serves(bob, http.StatusOK)
	}
	if !strings.Contains(plant.Metrics(), "iapmesh_denials_held 1") {
		t.Error("the proxy behind NAT does not hold the denial, want iapmesh_denials_held 1")
	}

	// A control node accepts a denial from a proxy in another region.
	block(4, mallory.Subject, "--address", remote.API())
	mesh.In("us-east").Serves(mallory, http.StatusUnauthorized)

	// Without any control node, the address of one proxy is enough.
	mesh.In("us-east").Stop()
	block(1, bob.Subject)
	out = block(4, bob.Subject, "--address", edge.API())

	remote.Serves(bob, http.StatusUnauthorized)
	if want := "region island was not reached:\n  island-1 (--address " + island.API() + ")"; !strings.Contains(out, want) {
		t.Errorf("the output lacks %q:\n%s", want, out)
	}
}
