package hostsplan_test

import (
	"maps"
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// retire runs the step that precedes the destruction of a host's machine. See rollout.run.
func (r *rollout) retire(name, wantError string, env ...string) []string {
	r.t.Helper()
	alone := *r.input
	alone.Spec.Nodes = map[string]*host{name: r.input.Spec.Nodes[name]}

	stopped := *r.input
	stopped.Machines = maps.Clone(r.input.Machines)
	delete(stopped.Machines, name)
	stopped.markDown(name)
	r.after(name, "stop", &stopped)

	one := rollout{t: r.t, dir: r.dir, input: &alone, command: "retire"}
	return one.run(wantError, append(env, "TMPDIR="+r.dir)...)
}

func cutLinkBetween(names ...string) func(*planInput) {
	return func(w *planInput) {
		for _, name := range names {
			w.Status.Warnings = append(w.Status.Warnings, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED, Subject: w.member(name).Node.Id})
		}
	}
}

func TestRetireStopsNodeUnlessMeshNeedsIt(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, tc := range map[string]struct {
		host   string
		change func(*planInput)
		env    []string
		want   []string
		fails  string
	}{
		"a follower": {host: "b", change: func(*planInput) {}, want: []string{"b stop"}},
		"the leader": {host: "b", change: func(w *planInput) { w.member("b").Leader = true },
			want: []string{"iapmesh control transfer", "b stop"}},
		"the only proxy": {host: "p", change: func(*planInput) {}, want: []string{"p stop"}},
		"another control node is down": {host: "b", change: func(w *planInput) { w.markDown("c") },
			fails: "its machine is not replaced. The mesh needs it for its quorum"},
		"the other proxy is down": {host: "p", change: func(w *planInput) { w.addMember("q proxy").Live = false },
			fails: "It is the last proxy for users while these proxies are down: q"},
		"only a site's proxy is down": {host: "p", want: []string{"p stop"}, change: func(w *planInput) {
			site := w.addMember("q proxy")
			site.Live, site.Node.Private = false, true
		}},
		"the other voters cannot reach each other": {host: "b", change: cutLinkBetween("a", "c"),
			fails: "while these control nodes are unreachable: a, c"},
		"a voter at a cut link":  {host: "a", change: cutLinkBetween("a", "c"), want: []string{"a stop"}},
		"a proxy and a cut link": {host: "p", change: cutLinkBetween("a", "c"), want: []string{"p stop"}},
		"the user insists": {host: "b", change: func(w *planInput) { w.markDown("c") },
			env: []string{"IAPMESH_FORGET=b"}},

		"the node has been removed": {host: "b", change: func(w *planInput) { w.rebuild("b") }},
		"the machine is gone": {host: "b", change: func(w *planInput) {
			delete(w.Machines, "b")
			w.markDown("b")
		}},
		"only SSH is down": {host: "b", change: func(w *planInput) { delete(w.Machines, "b") },
			fails: "its node still runs. Repair SSH"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := defaultMesh()
			tc.change(w)

			wantCalls(t, newRollout(t, w).retire(tc.host, tc.fails, tc.env...), tc.want...)
		})
	}
}

func TestRetireRestartsNodeIfMeshLosesItsLeader(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := defaultMesh()
	w.Spec.Nodes = map[string]*host{"b": w.Spec.Nodes["b"]}

	r := newRollout(t, w)
	r.command = "retire"
	r.after("b", "stop", &planInput{})

	wantCalls(t, r.run("its machine is not replaced", "TMPDIR="+r.dir), "b stop", "b start")
}

func TestRetireFailsWithoutAdminProfile(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r := newRollout(t, defaultMesh())
	must.Do(t, os.Remove(filepath.Join(r.dir, "prod.json")))

	wantCalls(t, r.retire("b", "there is no profile"))
}

// Switching all hosts from machine_id to host_key retires them all, although their machines stay.
func TestRetireLeavesSecondVoterRunningToKeepQuorum(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r := newRollout(t, defaultMesh())

	r.retire("a", "")
	wantCalls(t, r.retire("b", ""), "a stop")
}
