package meshpages

import (
	"strings"
	"testing"
	"time"
)

func TestCutOffProxyIsNotShownAsStopped(t *testing.T) {
	t.Parallel()
	r := requestWithManyNodes("/")
	s := r.Status().Nodes[0]
	s.CutOff = true
	n := r.View.Keyring.Nodes[s.Node.Id]

	if got := nodeState(r, n).Text; got != "running, but cut off" {
		t.Errorf("node state = %q, want \"running, but cut off\"", got)
	}
	if p := nodeProblems(r, n)[0]; p.Title != n.Name+" is running, but cut off" || !strings.Contains(p.Do, "firewall") {
		t.Errorf("problem = %+v, want it to say that the node is running but cut off, with advice about the firewall", p)
	}
}

func TestOverviewDoesNotCountACutOffRegionAsDown(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 3)
	m.silent["n-ctl-3"], m.cutOff = m.now.Add(-time.Minute), "n-ctl-3"
	m.shows("/", "1 of 3 regions is cut off from the leader.")
	m.omits("/", "serving users", "no proxy responding")

	m = newFakeMesh(t, 3)
	m.silent["n-ctl-2"], m.silent["n-ctl-3"], m.cutOff = m.now.Add(-time.Minute), m.now.Add(-time.Minute), "n-ctl-3"
	m.shows("/", "1 of 3 regions is cut off from the leader. 1 more is not serving users.")
}
