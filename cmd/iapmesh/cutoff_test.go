package main

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The proxy is in a region of 20 nodes, without a control node. Neither the nodes nor the CLI can connect to its
// mesh port, so only gossip from its neighbors reaches it.
func TestRevokeReachesPartitionedProxyByGossip(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	mesh := nodetest.StartPatient(t, "eu-west")
	options := nodetest.NodeOptions{Region: "us-east", Key: mesh.IssueKey("fleet", nil)}
	var proxies []*nodetest.Region
	for i := range 20 {
		proxies = append(proxies, mesh.AddNodeWith(fmt.Sprintf("px%02d", i), options))
	}
	cut, stopped := proxies[7], proxies[12]
	cut.Stop()
	cut.AdvertiseUnusedAddress()
	cut.Start()
	cut.AwaitReady()
	mesh.Eventually("the node's record has the unreachable address", func() bool { return cut.Node().Addresses.Mesh != cut.API() })

	ana, bob := mesh.In("eu-west").SignIn("ana@example.com"), mesh.In("eu-west").SignIn("bob@example.com")
	cut.EventuallyServes(ana)
	cut.EventuallyServes(bob)
	line := newCommandLine(t, mesh)

	mesh.Cut(cut.Name)
	stopped.Stop()
	for range 2 {
		mesh.OutlastSilence()
	}
	line.eventually([]string{"node px07-1 in us-east is running, but cut off", "node px12-1 in us-east is down"}, "status")
	checkDoctorsAdvice(t, line)

	// Gossip has no acknowledgements, so the command fails. It does not blame the proxy that is down.
	line.expectOutput(1, "may still allow access: px07-1\n", "",
		"revoke", "user", ana.Subject, "--block", "--wait", "--wait-timeout", "3s")
	cut.EventuallyRefuses(ana)
	cut.Serves(bob, http.StatusOK)

	// A denial, which needs no leader, travels the same path. It reports the proxy as unreached without
	// explicitly asking for confirmations.
	answer, err := mesh.In("eu-west").Deny(mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: "dev/eve"}))
	isCut := func(n *iapmeshv1.UnreachedNode) bool { return n.Name == "px07-1" }
	if err != nil || !slices.ContainsFunc(answer.Unreached, isCut) {
		t.Errorf("Deny = %v, %v; want px07-1 listed as unreached", answer, err)
	}

	// Once the proxy really stops, it is down.
	cut.Stop()
	line.eventually([]string{"node px07-1 in us-east is down"}, "status")
}

func checkDoctorsAdvice(t *testing.T, line *commandLine) {
	t.Helper()
	line.doctorSays(1, "node px07-1 in us-east is running, but cut off")

	out, _ := line.run("doctor")
	seen := map[string]bool{}
	details := regexp.MustCompile(`(?m)^.*: node (px07|px12)-1 \([^)]*\)\n  cause: .*\n  remedy: (.*)$`)
	for _, m := range details.FindAllStringSubmatch(out, -1) {
		seen[m[1]] = true
		if strings.Contains(m[2], "firewall") != (m[1] == "px07") {
			t.Errorf("doctor's advice is wrong, want the firewall mentioned only for the cut-off proxy px07:\n%s", m[0])
		}
	}
	if len(seen) != 2 {
		t.Errorf("doctor has advice for %v, want px07 and px12:\n%s", seen, out)
	}
}
