package control_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestGetNodeReportsWhenSilentProxyWillBeRemoved(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	_, near := w.fleet("a", 4)
	_, far := w.fleet("b", 1)
	plain := w.joined(w.boot, "plain", "a")

	wantLeaving := func(j *joiner, want string) {
		t.Helper()
		resp, err := w.Provision.GetNode(t.Context(), &iapmeshv1.GetNodeRequest{Node: j.id()})
		must.Do(t, err)
		if got := resp.Node.Leaving; !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("Leaving of node %s = %q, want %q", resp.Node.Node.Name, got, want)
		}
	}

	w.reportFor(2 * time.Minute)
	w.reportFor(30*time.Second, near[0], far[0], plain)
	wantLeaving(near[0], "its key's --leave-after will remove it in 90 seconds, at ")
	wantLeaving(near[1], "")
	wantLeaving(plain, "")
	const regionIsSilent = "is paused until a proxy in b has reported for a minute"
	wantLeaving(far[0], regionIsSilent)

	status, err := w.Status(t.Context())
	must.Do(t, err)
	if !slices.ContainsFunc(status.Warnings, func(w *iapmeshv1.Warning) bool {
		return w.Subject == far[0].id() && strings.HasSuffix(w.Text, regionIsSilent)
	}) {
		t.Errorf("warnings = %v, want one that explains why the removal of the proxy in region b is paused",
			status.Warnings)
	}

	w.reportFor(2 * time.Minute)
	w.reportFor(2*leaveAfter, near[0], near[1], near[2], far[0], plain)
	wantLeaving(near[0], "most stopped reporting at the same time")

	stop()
	w.configure(func(*control.Config) {})
	w.start()
	w.reportFor(20*time.Second, near[0])
	wantLeaving(near[0], "in 100 seconds")
	wantLeaving(near[0], "a new leader restarts the timer")
}
