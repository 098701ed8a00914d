package integration_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// A leader whose clock is wrong steps down, and reports that it is unready because of its clock. No session
// may end because of the wrong clock.
func TestLeaderWithWrongClockStepsDown(t *testing.T) {
	t.Parallel()
	for name, off := range map[string]time.Duration{"ahead": 30 * time.Hour, "behind": -3 * time.Hour} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
			wrong := mesh.Leader()
			ana := wrong.SignIn("ana@example.com")
			bob := wrong.SignIn("bob@example.com")
			mesh.Revoke(bob)

			wrong.Drift(off)

			mesh.Eventually("another node leads and warns about the former leader's clock", func() bool {
				status, err := mesh.TryStatus()
				return err == nil && slices.ContainsFunc(status.Warnings, func(a *iapmeshv1.Warning) bool {
					return a.Kind == iapmeshv1.WarningKind_WARNING_KIND_CLOCK && a.Subject == wrong.NodeID()
				})
			})
			if leader := mesh.Leader(); leader == wrong {
				t.Errorf("%s is still the leader despite its wrong clock, want another node", wrong.Name)
			}
			mesh.Eventually("the former leader is unready because of its clock", func() bool { return strings.Contains(wrong.Unready(), "clock") })
			ana.Get(wrong, nodetest.EchoHost, "/whoami") // the node may refuse the request, but must not sign Ana out

			wrong.Drift(-off)

			wrong.AwaitReady()
			for _, r := range mesh.Regions() {
				r.Serves(ana, http.StatusOK)
				r.Serves(bob, http.StatusUnauthorized)
			}
		})
	}
}
