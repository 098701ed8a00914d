package hostsplan_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const (
	left        = iapmeshv1.NodeState_NODE_STATE_LEFT
	quarantined = iapmeshv1.NodeState_NODE_STATE_QUARANTINED
	revoked     = iapmeshv1.NodeState_NODE_STATE_REVOKED
)

type plan struct {
	Refusals []struct{ Name, Reason string }
	Steps    []struct {
		Mode, Action string
		Hosts        []string
	}
}

// commands returns the steps as rollout.sh runs them, such as "in_turn restart a b".
func (p plan) commands() (commands []string) {
	for _, step := range p.Steps {
		commands = append(commands, strings.Join(append([]string{step.Mode, step.Action}, step.Hosts...), " "))
	}
	return commands
}

// planCase is a change to the default mesh, or to a mesh with the given hosts, and the plan that it must
// produce.
type planCase struct {
	hosts    []string
	change   func(*planInput)
	refusals []string // the beginning of each refusal
	steps    []string
}

func defaultMesh() *planInput {
	return newPlanInput("a control aggregator", "b control", "c control", "p proxy")
}

// checkPlans compares each plan with its case, except for the steps whose action is ignored.
func checkPlans(t *testing.T, cases map[string]planCase, ignored ...string) {
	t.Helper()
	requirePrograms(t, "jq")

	for name, tc := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := defaultMesh()
			if tc.hosts != nil {
				w = newPlanInput(tc.hosts...)
			}
			tc.change(w)
			got := evaluate[plan](t, "plan", w)

			var refusals []string
			for _, refusal := range got.Refusals {
				refusals = append(refusals, refusal.Name+": "+refusal.Reason)
			}
			if !slices.EqualFunc(refusals, tc.refusals, strings.HasPrefix) {
				t.Errorf("refusals are %q, want %q", refusals, tc.refusals)
			}

			var steps []string
			for i, command := range got.commands() {
				if !slices.Contains(ignored, got.Steps[i].Action) || len(refusals) > 0 {
					steps = append(steps, command)
				}
			}
			if diff := cmp.Diff(tc.steps, steps); diff != "" {
				t.Errorf("steps (-want +got):\n%s", diff)
			}
		})
	}
}

// routineSteps are the actions that appear in every plan for a running mesh, or that accompany another
// step.
var routineSteps = []string{"renew", "await_votes", "forget_former_places", "prepare_rejoin"}

func TestPlanCreatesMeshOnceAndOnlyWithMajorityOfControlNodes(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	checkPlans(t, map[string]planCase{
		"on the first control node": {
			hosts:  []string{"a proxy", "b control", "c control"},
			change: (*planInput).beforeFirstApply,
			steps:  []string{"once create_mesh b", "once fetch_profile b"},
		},
		"with a majority": {
			change: func(w *planInput) { w.beforeFirstApply(); delete(w.Machines, "a") },
			steps:  []string{"once create_mesh b", "once fetch_profile b"},
		},
		"not with half of the control nodes": {
			hosts:    []string{"a control", "b control", "p proxy"},
			change:   func(w *planInput) { w.beforeFirstApply(); delete(w.Machines, "a") },
			refusals: []string{"mesh: No mesh was created."},
		},
		"not after a wrong host key": {
			change:   func(w *planInput) { w.beforeFirstApply(); delete(w.Machines, "p"); w.WrongHostKey = true },
			refusals: []string{"mesh: No mesh was created."},
		},
		"not again after an interruption": {
			change: func(w *planInput) {
				created := w.Machines["b"]
				w.beforeFirstApply()
				w.Machines["b"], created.HasProfile = created, true
			},
			steps: []string{"once fetch_profile b"},
		},
		"not if the profile was lost": {
			change:   func(w *planInput) { w.Profile, w.Status = nil, status{} },
			refusals: []string{"a: it is a node of mesh m-1, but there is no profile prod.json."},
		},
		"not in a module that joins": {
			change:   func(w *planInput) { w.beforeFirstApply(); w.Spec.TrustDomain = "" },
			refusals: []string{"mesh: there is no profile prod.json."},
		},
	})
}

func TestPlanStartsOnlyControlNodesOfStoppedMesh(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	checkPlans(t, map[string]planCase{
		"only control nodes start": {
			change: func(w *planInput) { w.Status = status{}; w.stop("a", "b", "p") },
			steps:  []string{"together start_control a b"},
		},
		"a node that must rejoin starts unchanged": {
			change: func(w *planInput) { w.Status = status{}; w.stop("a", "b", "p"); w.move("b", "c", "p") },
			steps:  []string{"together start_control a", "together resume b"},
		},
		"nothing stops or joins": {
			change: func(w *planInput) { w.Status = status{}; w.reconfigure("a", "p"); w.addHost("d control") },
		},
	})
}

func TestPlanRefusesMachinesAndProfilesOfOtherDeployments(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	checkPlans(t, map[string]planCase{
		"every unsuitable machine": {
			change: func(w *planInput) {
				w.Machines["a"].Node.Name = "other"
				w.Machines["b"].Node.MeshID = "m-2"
				w.Machines["p"] = &machine{HasData: true}
			},
			refusals: []string{"a: a.test already has the node other", "b: it is a node of mesh m-2,",
				"p: p.test already runs iapmesh"},
		},
		"another trust domain": {
			change:   func(w *planInput) { w.Spec.TrustDomain = "other.example.com" },
			refusals: []string{"mesh: prod.json is for mesh.example.com, not other.example.com."},
		},
		"a profile without nodes": {
			change:   func(w *planInput) { w.rebuild("a", "b", "c", "p") },
			refusals: []string{"mesh: prod.json exists, but no machine has a node."},
		},
		"the nodes may be on unreachable machines": {
			change:   func(w *planInput) { w.rebuild("b", "c", "p"); delete(w.Machines, "a") },
			refusals: []string{"mesh: Nothing was changed."},
		},
		"another state's node in another region": {
			change:   func(w *planInput) { w.Machines["p"].Owner = "other"; w.move("p") },
			refusals: []string{"p: it has joined in region eu with the roles proxy."},
		},
		"revoked": {
			change:   func(w *planInput) { w.setState("p", revoked, time.Hour); w.reconfigure("a") },
			refusals: []string{"p: in the mesh, this node is revoked."},
			steps:    []string{"once claim_machine p"},
		},
		"quarantined, and the machine looks empty": {
			change:   func(w *planInput) { w.setState("p", quarantined, time.Hour); w.rebuild("p") },
			refusals: []string{"p: in the mesh, this node is quarantined."},
		},
		"unknown to the mesh": {
			change:   func(w *planInput) { w.Machines["p"].Node.NodeID = "n-other" },
			refusals: []string{"p: in the mesh, this node is unknown."},
			steps:    []string{"once claim_machine p"},
		},
	})
}

func TestPlanKeepsAuditLogAndAddsControlNodesBeforeRejoins(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	checkPlans(t, map[string]planCase{
		"a new control node joins first": {
			hosts:  []string{"a control", "p proxy"},
			change: func(w *planInput) { w.move("a"); w.addHost("b control") },
			steps:  []string{"in_turn join_mesh b", "in_turn rejoin a"},
		},
		"an aggregator moves with its log": {
			change: func(w *planInput) { w.move("a") },
			steps:  []string{"in_turn keep_log a", "in_turn rejoin a"},
		},
		"a log in a bucket cannot move": {
			change: func(w *planInput) { w.move("a"); w.Machines["a"].HasBucket = true },
			steps:  []string{"in_turn rejoin a"},
		},
	}, routineSteps...)
}

func TestPlanChoosesAndOrdersStepsForEachHostChange(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	checkPlans(t, map[string]planCase{
		"no change": {change: func(*planInput) {}},
		"nodes restart one at a time": {
			change: func(w *planInput) { w.reconfigure("a", "b", "c", "p") },
			steps:  []string{"in_turn restart a b c p"},
		},
		"nodes that are down restart first": {
			change: func(w *planInput) {
				w.reconfigure("a", "b", "c", "p")
				w.markDown("p")
				w.member("c").Unreached = true
			},
			steps: []string{"in_turn restart c p a b"},
		},
		"an unreachable machine is skipped": {
			change: func(w *planInput) { w.reconfigure("a", "b"); delete(w.Machines, "b") },
			steps:  []string{"in_turn restart a"},
		},
		"stopped and unfinished nodes start together": {
			change: func(w *planInput) { w.stop("b"); w.Machines["c"].Pending = true; w.reconfigure("b", "c") },
			steps:  []string{"together start_node b c", "together finish b c"},
		},
		"new join addresses need no restart": {
			change: func(w *planInput) { w.Machines["a"].SameYAML, w.Machines["p"].SameYAML = false, false },
			steps:  []string{"together refresh a p"},
		},
		"adding the aggregator role needs no rejoin": {
			change: func(w *planInput) { w.Spec.Nodes["p"].Roles = []string{"aggregator", "proxy"}; w.reconfigure("p") },
			steps:  []string{"in_turn grant_aggregator p", "in_turn restart p"},
		},
		"adding the control role needs a rejoin": {
			change: func(w *planInput) { w.Spec.Nodes["p"].Roles = []string{"control", "proxy"} },
			steps:  []string{"in_turn rejoin p"},
		},
		"an aggregator that has left returns with its log": {
			change: func(w *planInput) { w.setState("a", left, time.Hour) },
			steps:  []string{"in_turn keep_log a", "in_turn come_back a"},
		},
		"a new machine takes the name of a revoked node": {
			change: func(w *planInput) { w.setState("p", revoked, -time.Hour); w.rebuild("p") },
			steps:  []string{"together join_mesh p"},
		},
		"a module joins another module's mesh": {
			hosts:  []string{},
			change: func(w *planInput) { w.Spec.TrustDomain = ""; w.addMember("a control"); w.addHost("p proxy") },
			steps:  []string{"together join_mesh p"},
		},
	}, routineSteps...)
}

func TestPlanAddsNodesBeforeStoppingAny(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	checkPlans(t, map[string]planCase{"every kind of step": {
		hosts: []string{"moved control aggregator", "rebuilt control", "changed control", "stopped proxy",
			"departed proxy", "stale proxy", "promoted proxy"},
		change: func(w *planInput) {
			w.move("moved")
			w.rebuild("rebuilt")
			w.reconfigure("changed", "promoted")
			w.stop("stopped")
			w.setState("departed", left, time.Hour)
			w.Machines["stale"].SameYAML = false
			w.Spec.Nodes["promoted"].Roles = []string{"aggregator", "proxy"}
			for _, host := range []string{"c1 control", "c2 control", "p1 proxy", "p2 proxy"} {
				w.addHost(host)
			}
		},
		steps: []string{
			"in_turn keep_log moved",
			"in_turn grant_aggregator promoted",
			"together start_node stopped",
			"together finish stopped",
			"in_turn come_back departed",
			"in_turn join_mesh c1 c2",
			"together join_mesh p1 p2",
			"in_turn join_mesh rebuilt",
			"together refresh stale",
			"once renew",
			"in_turn prepare_rejoin moved",
			"in_turn restart changed promoted",
			"in_turn rejoin moved",
			"once await_votes",
			"once renew",
			"once forget_former_places changed moved departed promoted stale stopped",
		},
	}})
}
