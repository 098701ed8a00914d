package main

import (
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The proxy is alone in its region, so gossip cannot see it. It reaches another proxy, but no control node.
func TestRevocationsReachRemovedProxy(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	for verb, done := range map[string]string{"delete": "deleted", "revoke": "revoked"} {
		t.Run(verb, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.StartPatient(t, "eu-west")
			witness, cut := mesh.AddNode("ap-south", "proxy"), mesh.AddNode("us-east", "proxy")
			ana, bob := witness.SignIn("ana@example.com"), witness.SignIn("bob@example.com")
			cut.EventuallyServes(ana)
			cut.EventuallyServes(bob)
			line := newCommandLine(t, mesh)

			mesh.Cut(cut.Name)
			mesh.BlockInbound("eu-west", true)
			mesh.Heal(cut.Name)
			line.eventually(nil, verb, "node", "us-east-1", "--reason", "down", "--wait")

			status := line.eventually([]string{"node us-east-1 in us-east was " + done}, "status")

			// The witness has told the proxy of its removal, but the proxy keeps serving, because a peer must not be
			// able to stop it.
			cut.Serves(ana, http.StatusOK)

			line.expectOutput(0, "confirmed directly, but not yet to the leader: us-east-1", "",
				"revoke", "user", ana.Subject, "--block", "--wait")
			cut.Serves(ana, http.StatusUnauthorized)
			cut.Serves(bob, http.StatusOK)

			runPrinted(line, status, `\(iapmesh (revoke node \S+ --address \S+)\)`)
			mesh.Eventually("the proxy has stopped serving", func() bool {
				return bob.Poll(cut, nodetest.EchoHost, "/whoami") == http.StatusMisdirectedRequest
			})
			awaitNoRemovedProxy(line)
		})
	}
}

// runPrinted runs the command that the pattern's first group matches in an earlier command's output, and
// returns the new output.
func runPrinted(line *commandLine, output, pattern string) string {
	line.t.Helper()
	command := regexp.MustCompile(pattern).FindStringSubmatch(output)
	if command == nil {
		line.t.Fatalf("no command matches %s:\n%s", pattern, output)
	}
	out, status := line.run(strings.Fields(command[1])...)
	if status != 4 {
		line.t.Fatalf("iapmesh %s: status = %d, want 4:\n%s", command[1], status, out)
	}
	return out
}

// The proxy reaches no node's mesh port, but its neighbor sees it in gossip.
func TestStatusWarnsOfDeletedProxyWhileGossipSeesIt(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartPatient(t, "eu-west")
	options := nodetest.NodeOptions{Region: "us-east", Key: mesh.IssueKey("fleet", nil)}
	mesh.AddNodeWith("neighbor", options)
	cut := mesh.AddNodeWith("cut", options)
	line := newCommandLine(t, mesh)

	mesh.Cut(cut.Name)
	for range 2 {
		mesh.OutlastSilence()
	}
	line.eventually([]string{"node cut-1 in us-east is running, but cut off"}, "status")
	line.eventually(nil, "delete", "node", "cut-1", "--reason", "down", "--wait")
	line.eventually([]string{"node cut-1 in us-east was deleted, but neighbor-1 still hears", "--address"}, "status")

	cut.Stop()
	awaitNoRemovedProxy(line)
}

func awaitNoRemovedProxy(line *commandLine) {
	line.t.Helper()
	line.mesh.Eventually("the warning about the removed proxy has cleared", func() bool {
		out, exit := line.run("status")
		return exit == 0 && !strings.Contains(out, "still hears")
	})
}
