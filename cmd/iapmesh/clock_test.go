package main

import (
	"net/http"
	"strings"
	"testing"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestAuditLogVerifiesAfterClockJump(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const ahead = 45 * 24 * time.Hour
	mesh := nodetest.Start(t, "eu-west")
	s := &meshFixture{newCommandLine(t, mesh), mesh.In("eu-west")}
	ana := s.home.SignIn("ana@example.com")

	s.home.Jump(ahead)
	s.awaitStatus("the status warns of the clock jump", 0, func(warnings []*iapmeshv1.Warning) bool { return !hasNoWarnings(warnings) })
	s.doctorSays(1, "the clock has jumped forward")
	s.home.Stop() // restart, so that a run begins in the future
	s.home.Start()
	mesh.Eventually("the restarted node responds", func() bool { return ana.Poll(s.home, nodetest.EchoHost, "/during") != 0 })

	s.home.Jump(-ahead)
	s.home.Stop()
	s.home.Start()
	s.home.AwaitReady()
	s.home.Serves(ana, http.StatusOK)
	s.awaitStatus("no warning", 0, hasNoWarnings)

	var out string
	defer func() {
		if t.Failed() {
			t.Logf("last output of audit verify:\n%s", out)
		}
	}()

	mesh.Eventually("the audit log verifies", func() bool {
		var exit int
		out, exit = s.run("verify", "audit", "--full")
		return exit == 0
	})
	if !strings.Contains(out, "the node's clock") {
		t.Error("verify audit does not mention the node's clock, want it to report the wrong clock")
	}
}
