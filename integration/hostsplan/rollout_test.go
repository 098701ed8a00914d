package hostsplan_test

import (
	"bytes"
	"compress/gzip"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const oldestPin = "000aff0000000000000000000000000000000000000000000000000000800d0a"

// rollout runs mesh.sh with the fake ssh and iapmesh commands in testdata/bin.
type rollout struct {
	t       *testing.T
	dir     string
	input   *planInput
	command string // subcommand of mesh.sh
}

func newRollout(t *testing.T, w *planInput) *rollout {
	t.Helper()
	requirePrograms(t, "bash", "jq", "gzip")

	r := &rollout{t: t, dir: t.TempDir(), input: w, command: "rollout"}
	w.Spec.Profile = filepath.Join(r.dir, "prod.json")
	if w.Profile != nil {
		r.write("prod.json", must.Get(json.Marshal(w.Profile)))
	}
	r.write("calls", nil)
	r.write("authorities", must.Get(protojson.Marshal(&iapmeshv1.ListAuthoritiesResponse{
		Authorities: []*iapmeshv1.AuthorityStatus{
			{Pin: must.Get(hex.DecodeString(oldestPin))}, {Pin: []byte("newer")},
		},
	})))

	var routes []map[string]*resource.Route
	for _, route := range w.Routes {
		routes = append(routes, map[string]*resource.Route{"spec": route})
	}
	r.write("routes", fmt.Appendf(nil, `{"resources": %s}`, must.Get(json.Marshal(routes))))

	r.writeState(".", w)
	return r
}

func (r *rollout) write(name string, content []byte) {
	file := filepath.Join(r.dir, name)
	must.Do(r.t, os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, content, 0o600))
}

func (r *rollout) writeState(dir string, w *planInput) {
	r.write(dir+"/status", must.Get(json.Marshal(w.Status)))
	for name, facts := range w.Machines {
		r.write(dir+"/"+name+".json", must.Get(json.Marshal(facts)))
	}
}

// after makes the fake machines and mesh report the state w once the given function of node.sh has run on
// the host.
func (r *rollout) after(host, function string, w *planInput) {
	r.writeState("after/"+host+"."+function, w)
}

// run runs mesh.sh and returns the calls that change a machine or the mesh. The script must fail with
// wantError, or succeed if wantError is empty.
func (r *rollout) run(wantError string, env ...string) []string {
	r.t.Helper()
	var packed bytes.Buffer
	zip := gzip.NewWriter(&packed)
	must.Do(r.t, json.NewEncoder(zip).Encode(r.input.Spec), zip.Close())

	cmd := exec.CommandContext(r.t.Context(), "bash", filepath.Join(copyScripts(r.t), "mesh.sh"), r.command)
	cmd.Dir = r.dir
	cmd.Env = append(env, "WORLD="+r.dir, "SPEC_0="+base64.StdEncoding.EncodeToString(packed.Bytes()),
		"TEST_PROGRAM="+must.Get(os.Executable()),
		"PATH="+must.Get(filepath.Abs("testdata/bin"))+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if (err != nil) != (wantError != "") || !strings.Contains(string(out), wantError) {
		r.t.Fatalf("mesh.sh: got error %v, want the error %q (empty means success); output:\n%s", err, wantError, out)
	}

	calls := strings.Split(string(must.Get(os.ReadFile(filepath.Join(r.dir, "calls")))), "\n")
	return slices.DeleteFunc(calls, func(call string) bool {
		return call == "" || call == "iapmesh renew admin" || strings.HasSuffix(call, " inspect") ||
			strings.HasSuffix(call, " claim")
	})
}

func wantCalls(t *testing.T, got []string, want ...string) {
	t.Helper()
	if diff := cmp.Diff(strings.Join(want, "\n"), strings.Join(got, "\n")); diff != "" {
		t.Errorf("calls (-want +got):\n%s", diff)
	}
}

// prepareRejoinCalls returns the calls that must succeed before a node leaves the mesh in order to rejoin.
func prepareRejoinCalls(host string) []string {
	return []string{host + " check_rejoin", host + " generate_key " + oldestPin, "iapmesh issue key"}
}

// rejoinCalls returns the calls that rejoin a host after its node has left and its new key has been issued.
func rejoinCalls(host string) (calls []string) {
	for _, function := range []string{"clear_data", "prepare", "update", "use_key", "start", "await_ready"} {
		calls = append(calls, host+" "+function)
	}
	return calls
}

func TestRolloutTransfersLeadershipAndRestartsNodesSequentially(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := defaultMesh()
	w.member("b").Leader = true
	w.reconfigure("a", "b")

	wantCalls(t, newRollout(t, w).run(""),
		"a update", "a await_ready", "iapmesh transfer leader", "b update", "b await_ready")
}

func TestRolloutChecksLiveQuorumBeforeStoppingVoter(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, tc := range map[string]struct {
		change func(*planInput, ...string)
		want   []string
	}{
		"restart": {(*planInput).reconfigure, []string{"a update", "a await_ready", "b renew_files"}},
		"rejoin":  {(*planInput).move, append(prepareRejoinCalls("b"), "a update", "a await_ready")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := defaultMesh()
			w.reconfigure("a")
			tc.change(w, "b")
			r := newRollout(t, w)

			// The plan is made while all voters are up.
			w.markDown("c")
			r.after("a", "await_ready", w)

			wantCalls(t, r.run("needs b for its quorum while these control nodes are down: c"), tc.want...)
		})
	}
}

func TestRolloutChangesNothingIfPlanIsRefused(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for want, change := range map[string]func(*planInput){
		"p: in the mesh, this node is revoked": func(w *planInput) { w.setState("p", revoked, 0) },
		"p: p.test already has the node other": func(w *planInput) { w.Machines["p"].Node.Name = "other" },
		"No mesh was created. Correct the cause, and apply again. Left out: a c\na: SSH to a.test": func(w *planInput) {
			w.beforeFirstApply()
			delete(w.Machines, "a")
			delete(w.Machines, "c")
		},
	} {
		t.Run(want[:20], func(t *testing.T) {
			t.Parallel()
			w := defaultMesh()
			w.reconfigure("b")
			change(w)

			wantCalls(t, newRollout(t, w).run(want))
		})
	}
}

func TestRolloutKeepsLastControlNodeAndOnlyCopyOfAuditLog(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	dropAggregator := func(w *planInput) { w.Spec.Nodes["a"].Roles = []string{"proxy"} }

	for name, tc := range map[string]struct {
		hosts  []string
		change func(*planInput)
		fails  string
	}{
		"the only control node moves": {[]string{"a control", "p proxy"},
			func(w *planInput) { w.move("a") }, "it is the last control node"},
		"a control node that has left does not count": {[]string{"a control", "p proxy"},
			func(w *planInput) { w.move("a"); w.addMember("old control"); w.setState("old", left, 0) },
			"it is the last control node"},
		"the only aggregator loses its role": {[]string{"a aggregator", "c control"},
			dropAggregator, "no other aggregator stays"},
		"a log in a bucket cannot move": {[]string{"a aggregator", "c control"},
			func(w *planInput) { w.move("a"); w.Machines["a"].HasBucket = true }, "no other aggregator stays"},
		"the other aggregator is down": {[]string{"a aggregator", "c control"},
			func(w *planInput) { dropAggregator(w); w.addMember("b aggregator").Live = false },
			"these aggregators are down: b"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newPlanInput(tc.hosts...)
			tc.change(w)

			wantCalls(t, newRollout(t, w).run(tc.fails))
		})
	}
}

func TestRolloutRefusesOlderCLI(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := defaultMesh()
	w.reconfigure("a")

	wantCalls(t, newRollout(t, w).run("Install the new CLI", "CHECK_FLAGS=--config"))
}

func TestRolloutProceedsWhenAuditLogLossIsAccepted(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := defaultMesh()
	w.Spec.Nodes["a"].Roles = []string{"control"}
	r := newRollout(t, w)

	w.setState("a", left, 0)
	r.after("a", "clear_data", w)
	r.after("a", "start", defaultMesh())

	wantCalls(t, r.run("", "IAPMESH_ACCEPT_LOSS=x,a"), slices.Concat(prepareRejoinCalls("a"),
		[]string{"iapmesh delete node"}, rejoinCalls("a"))...)
}

// Each phase depends on the output of the previous phase: first a profile, and then a status.
func TestRolloutCreatesMeshThenJoinsNodes(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := newPlanInput("a control", "p proxy")
	w.beforeFirstApply()
	r := newRollout(t, w)

	created := newPlanInput("a control")
	created.stop("a")
	created.Machines["a"].HasProfile = true
	r.write("created-profile", must.Get(json.Marshal(created.Profile)))
	r.after("a", "start", created)
	created.Status = status{}
	r.after("a", "create", created)
	r.after("p", "start", newPlanInput("a control", "p proxy"))

	wantCalls(t, r.run(""),
		"a prepare", "a update", "a create "+trustDomain, "a print_profile",
		"a update", "a start", "a delete_profile", "a await_ready",
		"p prepare", "p update", "p generate_key "+oldestPin, "iapmesh issue key", "p use_key", "p start",
		"p await_ready")
}

func TestRolloutStartsStoppedMeshBeforeChangingIt(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := newPlanInput("a control", "p proxy")
	w.stop("a")
	w.reconfigure("p")
	w.Status = status{}
	r := newRollout(t, w)
	r.write("prod.json", fmt.Appendf(nil,
		`{"mesh": %q, "trust_domain": %q, "control_nodes": []}`, meshID, trustDomain))
	r.after("a", "start", newPlanInput("a control", "p proxy"))

	wantCalls(t, r.run(""), "a update", "a start", "a await_ready", "p update", "p await_ready")
}

// Without a leader, iapmesh status prints a follower's view before it fails.
func TestRolloutWithoutLeaderRejoinsNodeOnce(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	edited := func() *planInput {
		w := newPlanInput("a control aggregator", "p proxy")
		w.move("p")
		return w
	}

	w := edited()
	w.stop("a")
	followerStatus := must.Get(json.Marshal(w.Status))
	w.Status = status{}
	r := newRollout(t, w)
	r.write("follower-status", followerStatus)
	r.write("prod.json", fmt.Appendf(nil,
		`{"mesh": %q, "trust_domain": %q, "control_nodes": []}`, meshID, trustDomain))

	gone, rejoined := edited(), edited()
	gone.setState("p", left, 0)
	rejoined.member("p").Node.Region = w.Spec.Nodes["p"].Region
	r.after("a", "start", edited())
	r.after("p", "leave", gone)
	r.after("p", "start", rejoined)

	wantCalls(t, r.run(""), slices.Concat([]string{"a update", "a start", "a await_ready"},
		prepareRejoinCalls("p"), []string{"p leave"}, rejoinCalls("p"))...)
}

func TestDestroyRevokesForeignNodesAndUninstallsControlNodesLast(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := newPlanInput("a control", "p proxy", "taken proxy")
	w.Machines["taken"].Owner = "other"
	w.addMember("guest proxy")
	r := newRollout(t, w)
	r.command = "destroy"

	wantCalls(t, r.run("", "IAPMESH_DESTROY="+trustDomain), "iapmesh revoke node", "p uninstall", "a uninstall")
}

func TestDestroyErasesNothingUnlessEnvironmentNamesMesh(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for _, command := range []string{"confirm_destroy", "destroy"} {
		for module, domain := range map[string]string{"creates the mesh": trustDomain, "joins the mesh": ""} {
			t.Run(command+" "+module, func(t *testing.T) {
				t.Parallel()
				w := defaultMesh()
				w.Spec.TrustDomain = domain
				r := newRollout(t, w)
				r.command = command

				wantCalls(t, r.run("with IAPMESH_DESTROY="+trustDomain))
				wantCalls(t, r.run("No node was changed", "IAPMESH_DESTROY=other.example.com"))
				r.run("", "IAPMESH_DESTROY="+trustDomain)
			})
		}
	}
}

func TestRolloutDrainsNodeBeforeDeletingIt(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := defaultMesh()
	w.Spec.Nodes["a"].Roles = []string{"control"}
	w.Machines["a"].Drains = true
	r := newRollout(t, w)

	w.setState("a", left, 0)
	r.after("a", "clear_data", w)
	r.after("a", "start", defaultMesh())

	wantCalls(t, r.run("", "IAPMESH_ACCEPT_LOSS=a"), slices.Concat(prepareRejoinCalls("a"),
		[]string{"a stop", "iapmesh delete node"}, rejoinCalls("a"))...)
}
