package hostsplan_test

import (
	"maps"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/protobuf/proto"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// retire runs the step that precedes the destruction of a host's machine. See rollout.run.
func (r *rollout) retire(name, wantError string, env ...string) []string {
	r.t.Helper()
	alone := *r.input
	alone.Spec.Nodes = map[string]*host{name: r.input.Spec.Nodes[name]}

	stopped := *r.input
	stopped.Machines = maps.Clone(r.input.Machines)
	delete(stopped.Machines, name)
	stopped.Status = status{proto.CloneOf(r.input.Status.Status)}
	if stopped.Status.Status != nil {
		stopped.markDown(name)
		stopped.member(name).Node.AuditLogEnd = &iapmeshv1.AuditLogEnd{Closed: true}
	}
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
			want: []string{"iapmesh transfer leader", "b stop"}},
		"the only proxy": {host: "p", change: func(*planInput) {}, want: []string{"p stop"}},
		"another control node is down": {host: "b", change: func(w *planInput) { w.markDown("c") },
			fails: "its machine is not replaced. The mesh needs b for its quorum"},
		"the other proxy is down": {host: "p", change: func(w *planInput) { w.addMember("q proxy").Live = false },
			fails: "no proxy without p, because these proxies are down: q"},
		"only a site's proxy is down": {host: "p", want: []string{"p stop"}, change: func(w *planInput) {
			site := w.addMember("q proxy")
			site.Live, site.Node.Private, site.Node.Region = false, true, "plant"
		}},
		"the other voters cannot reach each other": {host: "b", change: cutLinkBetween("a", "c"),
			fails: "while a and c cannot reach each other"},
		"a voter at a cut link":  {host: "c", change: cutLinkBetween("a", "c"), want: []string{"c stop"}},
		"a proxy and a cut link": {host: "p", change: cutLinkBetween("a", "c"), want: []string{"p stop"}},
		"the user insists": {host: "b", change: func(w *planInput) { w.markDown("c") },
			env: []string{"IAPMESH_FORGET=b"}},

		"the only aggregator": {host: "a", change: func(*planInput) {}, fails: "set IAPMESH_ACCEPT_LOSS=a"},
		"its loss is accepted": {host: "a", change: func(*planInput) {}, env: []string{"IAPMESH_ACCEPT_LOSS=a"},
			want: []string{"a stop"}},
		"an accepted loss does not cover the quorum": {host: "a", change: func(w *planInput) { w.markDown("c") },
			env: []string{"IAPMESH_ACCEPT_LOSS=a"}, fails: "needs a for its quorum"},
		"another aggregator runs": {host: "a", change: func(w *planInput) { w.addMember("l aggregator") },
			want: []string{"a stop"}},
		"the other aggregator is down": {host: "a", fails: "these aggregators are down: l",
			change: func(w *planInput) { w.addMember("l aggregator").Live = false }},
		"the only aggregator is stopped": {host: "a", fails: "set IAPMESH_ACCEPT_LOSS=a",
			change: func(w *planInput) { w.stop("a"); w.markDown("a") }, want: []string{"a start", "a stop"}},
		"a node is cut off from the mesh": {host: "p", change: func(w *planInput) { w.markDown("p") },
			fails: "may have audit records that no aggregator has received"},
		"a node has stopped cleanly": {host: "p", change: func(w *planInput) {
			w.stop("p")
			w.markDown("p")
			w.member("p").Node.AuditLogEnd = &iapmeshv1.AuditLogEnd{Closed: true}
		}},
		"the only aggregator is switched off": {host: "a", fails: "only copy of audit records",
			change: func(w *planInput) { delete(w.Machines, "a"); w.markDown("a") }},

		"the whole mesh is stopped": {host: "b", change: func(w *planInput) { w.stop("b"); w.Status = status{} },
			want: []string{"b start", "b stop"}, fails: "start the other control nodes"},
		"the whole mesh is stopped, and the loss is accepted": {host: "b", env: []string{"IAPMESH_ACCEPT_LOSS=b"},
			change: func(w *planInput) { w.stop("b"); w.Status = status{} }},
		"neither the machine nor the mesh answers": {host: "b", fails: "no control node answers",
			change: func(w *planInput) { delete(w.Machines, "b"); w.Status = status{} }},

		"the node has been removed": {host: "b", change: func(w *planInput) { w.rebuild("b") }},
		"the machine is gone": {host: "b", change: func(w *planInput) {
			delete(w.Machines, "b")
			w.markDown("b")
		}, want: []string{"iapmesh delete node"}},
		"only SSH is down": {host: "b", change: func(w *planInput) { delete(w.Machines, "b") },
			fails: "Its node still runs. Repair SSH"},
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

	wantCalls(t, r.retire("b", "There is no profile"))
}

func TestRetireKeepsSecondMachineIfQuorumNeedsIt(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r := newRollout(t, defaultMesh())

	r.retire("b", "")
	wantCalls(t, r.retire("c", "needs c for its quorum while these control nodes are down: b"), "b stop")
}

// leaderless returns a mesh of three control nodes and aggregators, in which b and c are stopped.
func leaderless(t *testing.T) (r *rollout, hosts []string) {
	t.Helper()
	hosts = []string{"a control aggregator", "b control aggregator", "c control aggregator"}
	w := newPlanInput(hosts...)
	w.stop("b", "c")
	w.markDown("b", "c")
	w.Status.WithoutLeader = true
	followerStatus := must.Get(w.Status.MarshalJSON())
	w.Status = status{}

	r = newRollout(t, w)
	r.write("follower-status", followerStatus)
	return r, hosts
}

func TestRetireWithoutLeaderReplacesOnlyNodeThatIsDown(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r, hosts := leaderless(t)
	started := newPlanInput(hosts...)
	started.stop("c")
	started.markDown("c")
	r.after("b", "start", started)

	wantCalls(t, r.retire("a", "only a node that is down may be replaced"))
	wantCalls(t, r.retire("b", ""), "b start", "b stop") // to hand over its audit records
}

func TestRetireWithoutLeaderKeepsMajorityOfDisksAcrossApplies(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r, _ := leaderless(t)

	wantCalls(t, r.retire("b", "", "IAPMESH_ACCEPT_LOSS=b,c"))
	wantCalls(t, r.retire("c", "Without the data of b, c, the quorum cannot return", "IAPMESH_ACCEPT_LOSS=b,c"))
}

func TestRetireRestartsNodeThatCouldNotUploadItsLastRecords(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := defaultMesh()
	w.Spec.Nodes = map[string]*host{"p": w.Spec.Nodes["p"]}
	r := newRollout(t, w)
	r.command = "retire"

	stopped := defaultMesh()
	stopped.markDown("p")
	stopped.member("p").Node.AuditLogEnd = &iapmeshv1.AuditLogEnd{Size: 9, Stored: 7, Closed: true}
	r.after("p", "stop", stopped)

	wantCalls(t, r.run("records that no aggregator has received", "TMPDIR="+r.dir), "p stop", "p start")
}

// The status cannot show whether an aggregator that has long been down has the only copy of a record.
func TestRetireLetsLeaderCompareCopiesOfLostAggregator(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	lost := func() *rollout {
		w := defaultMesh()
		delete(w.Machines, "a")
		w.markDown("a")
		w.addMember("l aggregator").Report.UncopiedAggregators = []*iapmeshv1.UncopiedAggregator{{NodeId: "n-a"}}
		r := newRollout(t, w)

		deleted := defaultMesh()
		deleted.setState("a", left, 0)
		r.write("after/delete/status", must.Get(deleted.Status.MarshalJSON()))
		return r
	}

	wantCalls(t, lost().retire("a", ""), "iapmesh delete node")
	wantCalls(t, lost().retire("a", "IAPMESH_ACCEPT_LOSS=a", "REFUSED=delete node"))
}

// A removal leaves unsent records on the machine, which does not help if Terraform destroys the machine too.
func TestRemoveKeepsUnsentRecordsOfMachineThatTerraformCreated(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := newPlanInput("a control", "p proxy")
	w.member("p").Node.AuditLogEnd = &iapmeshv1.AuditLogEnd{Size: 9}
	w.Spec.Nodes = map[string]*host{"p": w.Spec.Nodes["p"]}
	w.Spec.Nodes["p"].SSH["machine_id"] = "i-1"
	r := newRollout(t, w)
	r.command = "remove"

	wantCalls(t, r.run("Add an aggregator first", "TMPDIR="+r.dir))
	wantCalls(t, r.run("", "TMPDIR="+r.dir, "IAPMESH_ACCEPT_LOSS=p"), "iapmesh delete node", "p uninstall")
}
