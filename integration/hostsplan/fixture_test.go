// Package hostsplan_test tests the rollout of the Terraform module "hosts" without machines: the decisions in
// mesh.jq, and the scripts that carry them out. `make e2e-release` runs the module on real systems.
package hostsplan_test

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	moduleScripts = "../../deploy/terraform/modules/hosts/scripts"
	meshID        = "m-1"
	trustDomain   = "mesh.example.com"
)

// hostsAdded is the time at which Terraform added the hosts and began to trust their machines.
var hostsAdded = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)

// planInput is the input of the plan function in mesh.jq.
type planInput struct {
	Spec         spec                `json:"spec"`
	Machines     map[string]*machine `json:"machines"`
	Status       status              `json:"status"`
	Routes       []*resource.Route   `json:"routes"`
	Profile      *profile            `json:"profile"`
	ProfilePath  string              `json:"profile_path"`
	WrongHostKey bool                `json:"wrong_host_key"`
}

// spec mirrors local.rollout in main.tf.
type spec struct {
	TrustDomain string           `json:"trust_domain,omitempty"`
	Profile     string           `json:"profile"`
	Timeout     int              `json:"timeout"`
	Nodes       map[string]*host `json:"nodes"`
}

type host struct {
	Name          string            `json:"name"`
	Region        string            `json:"region"`
	Roles         []string          `json:"roles"`
	Owner         string            `json:"owner"`
	MeshAddress   string            `json:"mesh_address"`
	DialOut       bool              `json:"dial_out,omitempty"`
	PrivateRoutes string            `json:"private_routes,omitempty"`
	TrustedSince  time.Time         `json:"trusted_since"`
	SSH           map[string]string `json:"ssh"`
}

// machine is the output of inspect in node.sh.
type machine struct {
	Owner        string           `json:"owner"`
	Runs         bool             `json:"runs"`
	Ready        bool             `json:"ready"`
	HasData      bool             `json:"has_data"`
	Pending      bool             `json:"pending"`
	HasProfile   bool             `json:"has_profile"`
	Drains       bool             `json:"drains"`
	NeedsRestart bool             `json:"needs_restart"`
	SameYAML     bool             `json:"same_yaml"`
	HasBucket    bool             `json:"has_bucket"`
	HasFormer    bool             `json:"has_former"`
	Node         *identity.Public `json:"node"`
}

type profile struct {
	Mesh        string `json:"mesh"`
	TrustDomain string `json:"trust_domain"`
}

// status marshals to the same JSON as `iapmesh status -o json`.
type status struct{ *iapmeshv1.Status }

func (s status) MarshalJSON() ([]byte, error) {
	if s.Status == nil {
		return []byte("null"), nil
	}
	return protojson.MarshalOptions{UseProtoNames: true}.Marshal(s.Status)
}

// newPlanInput returns a healthy mesh that matches its spec. Each host is described by its name and roles,
// such as "a control proxy".
func newPlanInput(hosts ...string) *planInput {
	w := &planInput{
		Spec:        spec{TrustDomain: trustDomain, Nodes: map[string]*host{}},
		Machines:    map[string]*machine{},
		Status:      status{&iapmeshv1.Status{MeshId: meshID, Engine: &iapmeshv1.EngineStatus{Name: "raft"}}},
		Profile:     &profile{Mesh: meshID, TrustDomain: trustDomain},
		ProfilePath: "prod.json",
	}
	w.Status.Compatibility = &iapmeshv1.Compatibility{FeaturesInUse: []string{feature.AuditStore}}

	for _, description := range hosts {
		h := w.addHost(description)
		w.Machines[h.Name] = &machine{Owner: h.Owner, Runs: true, Ready: true, HasData: true, SameYAML: true,
			Node: &identity.Public{Name: h.Name, Region: h.Region, Roles: h.Roles,
				NodeID: "n-" + h.Name, MeshID: meshID}}
		w.addMember(description)
	}
	return w
}

func parseHost(description string) (name string, roles []string) {
	words := strings.Fields(description)
	return words[0], slices.Sorted(slices.Values(words[1:]))
}

// addHost adds a host with an empty machine to the spec.
func (w *planInput) addHost(description string) *host {
	name, roles := parseHost(description)
	w.Spec.Nodes[name] = &host{Name: name, Region: "eu", Roles: roles, Owner: "id-" + name,
		MeshAddress: name + ".test:7443", TrustedSince: hostsAdded,
		SSH: map[string]string{"address": name + ".test", "host_key": "ssh-ed25519 AAAA", "identity_file": "",
			"config_file": "", "port": "", "user": ""}}
	w.Machines[name] = &machine{}
	return w.Spec.Nodes[name]
}

// addMember adds a live node to the status. Control nodes are added as voters.
func (w *planInput) addMember(description string) *iapmeshv1.NodeStatus {
	name, roles := parseHost(description)
	node := &iapmeshv1.Node{Id: "n-" + name, Name: name, Region: "eu",
		State:     iapmeshv1.NodeState_NODE_STATE_ACTIVE,
		Addresses: &iapmeshv1.Addresses{Mesh: name + ".test:7443"}, StateSince: timestamppb.New(hostsAdded)}
	for _, role := range roles {
		node.Roles = append(node.Roles, iapmeshv1.Role(iapmeshv1.Role_value["ROLE_"+strings.ToUpper(role)]))
	}

	member := &iapmeshv1.NodeStatus{Node: node, Live: true, Voter: slices.Contains(roles, "control"),
		Report: &iapmeshv1.NodeReport{Roles: node.Roles, StartedAt: timestamppb.New(hostsAdded),
			Clock: timestamppb.New(hostsAdded.Add(time.Hour))}}
	w.Status.Nodes = append(w.Status.Nodes, member)
	return member
}

func (w *planInput) member(name string) *iapmeshv1.NodeStatus {
	at := slices.IndexFunc(w.Status.Nodes, func(n *iapmeshv1.NodeStatus) bool { return n.Node.Name == name })
	return w.Status.Nodes[at]
}

// setState changes a node's state, at a time relative to hostsAdded.
func (w *planInput) setState(name string, state iapmeshv1.NodeState, after time.Duration) {
	member := w.member(name)
	member.Node.State, member.Node.StateSince = state, timestamppb.New(hostsAdded.Add(after))
	member.Live, member.Voter = false, false
}

func (w *planInput) markDown(names ...string) {
	for _, name := range names {
		w.member(name).Live = false
	}
}

func (w *planInput) reconfigure(names ...string) {
	for _, name := range names {
		w.Machines[name].NeedsRestart = true
	}
}

func (w *planInput) stop(names ...string) {
	for _, name := range names {
		w.Machines[name].Runs, w.Machines[name].Ready = false, false
	}
}

func (w *planInput) move(names ...string) {
	for _, name := range names {
		w.Spec.Nodes[name].Region = "us"
	}
}

// rebuild replaces the named machines with empty ones. Their nodes remain members of the mesh.
func (w *planInput) rebuild(names ...string) {
	for _, name := range names {
		w.Machines[name] = &machine{}
	}
}

// beforeFirstApply removes the mesh and its profile, and empties all machines.
func (w *planInput) beforeFirstApply() {
	w.Profile, w.Status = nil, status{}
	for name := range w.Machines {
		w.rebuild(name)
	}
}

// requirePrograms skips the test if a program is missing. In CI, it fails the test instead.
func requirePrograms(t *testing.T, programs ...string) {
	t.Helper()
	for _, program := range programs {
		_, err := exec.LookPath(program)
		if err != nil && os.Getenv("CI") == "true" {
			t.Fatalf("%s is not installed, but CI requires it", program)
		}
		if err != nil {
			t.Skipf("%s is not installed", program)
		}
	}
}

// copyScripts returns a copy of the module's scripts. Reading them here also makes go test notice
// when they change.
func copyScripts(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	must.Do(t, os.CopyFS(dir, os.DirFS(moduleScripts)))
	return dir
}

// evaluate runs a filter with the definitions of mesh.jq. The filter must have exactly one result.
func evaluate[Result any](t *testing.T, filter string, w *planInput) (result Result) {
	t.Helper()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), "jq", "-L", copyScripts(t), `include "mesh"; `+filter)
	cmd.Stdin, cmd.Stderr = bytes.NewReader(must.Get(json.Marshal(w))), &stderr

	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("jq %s: %v\n%s", filter, err, &stderr)
	}
	if err := json.Unmarshal(out, &result); err != nil {
		t.Fatalf("jq %s: cannot decode the output: %v\n%s", filter, err, out)
	}
	return result
}
