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
	alone := *r.world
	alone.Spec.Nodes = map[string]*host{name: r.world.Spec.Nodes[name]}

	stopped := *r.world
	stopped.Machines = maps.Clone(r.world.Machines)
	delete(stopped.Machines, name)
	stopped.silence(name)
	r.after(name, "stop", &stopped)

	one := rollout{t: r.t, dir: r.dir, world: &alone, command: "retire"}
	return one.run(wantError, append(env, "TMPDIR="+r.dir)...)
}

func cutLinkBetween(names ...string) func(*world) {
	return func(w *world) {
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
		change func(*world)
		env    []string
		want   []string
		fails  string
	}{
		"a follower": {host: "b", change: func(*world) {}, want: []string{"b stop"}},
		"the leader": {host: "b", change: func(w *world) { w.member("b").Leader = true },
			want: []string{"iapmesh control transfer", "b stop"}},
		"the only proxy": {host: "p", change: func(*world) {}, want: []string{"p stop"}},
		"another control node is down": {host: "b", change: func(w *world) { w.silence("c") },
			fails: "its machine is not replaced. The mesh needs it for its quorum"},
		"the other proxy is down": {host: "p", change: func(w *world) { w.addMember("q proxy").Live = false },
			fails: "It is the last proxy for users while these proxies are down: q"},
		"only a site's proxy is down": {host: "p", want: []string{"p stop"}, change: func(w *world) {
			site := w.addMember("q proxy")
			site.Live, site.Node.Private = false, true
		}},
		"the other voters cannot reach each other": {host: "b", change: cutLinkBetween("a", "c"),
			fails: "while these control nodes are unreachable: a, c"},
		"a voter at a cut link":  {host: "a", change: cutLinkBetween("a", "c"), want: []string{"a stop"}},
		"a proxy and a cut link": {host: "p", change: cutLinkBetween("a", "c"), want: []string{"p stop"}},
		"the user insists": {host: "b", change: func(w *world) { w.silence("c") },
			env: []string{"IAPMESH_FORGET=b"}},

		"the node has been removed": {host: "b", change: func(w *world) { w.rebuild("b") }},
		"the machine is gone": {host: "b", change: func(w *world) {
			delete(w.Machines, "b")
			w.silence("b")
		}},
		"only SSH is down": {host: "b", change: func(w *world) { delete(w.Machines, "b") },
			fails: "its node still runs. Repair SSH"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := usualMesh()
			tc.change(w)

			wantCalls(t, newRollout(t, w).retire(tc.host, tc.fails, tc.env...), tc.want...)
		})
	}
}

func TestRetireRestartsNodeIfMeshLosesItsLeader(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := usualMesh()
	w.Spec.Nodes = map[string]*host{"b": w.Spec.Nodes["b"]}

	r := newRollout(t, w)
	r.command = "retire"
	r.after("b", "stop", &world{})

	wantCalls(t, r.run("its machine is not replaced", "TMPDIR="+r.dir), "b stop", "b start")
}

func TestRetireNeedsProfile(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r := newRollout(t, usualMesh())
	must.Do(t, os.Remove(filepath.Join(r.dir, "prod.json")))

	wantCalls(t, r.retire("b", "there is no profile"))
}

// Switching all hosts from machine_id to host_key retires them all, although their machines stay.
func TestRetireKeepsQuorumWithoutFailingAfterAnotherNodeStopped(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r := newRollout(t, usualMesh())

	r.retire("a", "")
	wantCalls(t, r.retire("b", ""), "a stop")
}
