package control_test

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// nextRelease returns the feature table of an imaginary release in which zones, blocks and route selectors
// are new.
func nextRelease() feature.Table {
	return append(feature.All(),
		feature.Feature{Name: "zones", Since: "99.0", Resources: []string{"Zone"}},
		feature.Feature{Name: "blocks", Since: "99.0", Records: []string{"Revocation.block"}},
		feature.Feature{Name: "selectors", Since: "99.0", Records: []string{"ProvisioningKey.route_selector"}})
}

// startNext starts a mesh whose only node has the features of nextRelease.
func startNext(t *testing.T) *fixture {
	t.Helper()
	w := newFixture(t)
	w.configure(func(c *control.Config) { c.Features = nextRelease() })
	w.start().runs(w.firstNode, nextRelease().Names())
	return w
}

// runs makes a node report the given features, and waits until its record has them.
func (w *fixture) runs(j *joiner, features []string) {
	w.t.Helper()
	w.clock.advance(time.Second)
	w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Features: features, Revision: state.RevisionProto(w.view().Revision)})
	waittest.Eventually(w.t, "the node's record has the reported features", func() bool { return slices.Equal(w.node(j).Features, features) })
}

func (w *fixture) wantOutdated(what string, err error, features string, nodes ...string) {
	w.t.Helper()
	wantKind(w.t, what, err, fault.Denied,
		"uses "+features+", which these nodes lack: "+strings.Join(nodes, ", ")+".")
}

// wantInUse checks the features in use. Those that the previous release lacks must be listed as downgrade
// blockers.
func (w *fixture) wantInUse(want ...string) {
	w.t.Helper()
	status, err := w.Status(w.t.Context())
	must.Do(w.t, err)
	c, gate := status.Compatibility, []string{feature.Gate}
	blockers := feature.Missing(want, feature.All().Of(c.PreviousRelease))
	if !slices.Equal(feature.Missing(c.FeaturesInUse, gate), want) || c.PreviousRelease == "" ||
		!slices.Equal(feature.Missing(c.DowngradeBlockers, gate), blockers) {
		w.t.Errorf("compatibility status = %v, want the features %q in use and the downgrade blockers %q",
			c, want, blockers)
	}
}

func TestFeatureRequiresSupportOnEveryTrustedNode(t *testing.T) {
	t.Parallel()
	w, ctx := startNext(t), t.Context()
	old, dead := w.joined(w.boot, "old", "eu-west"), w.joined(w.boot, "dead", "us-east")

	for _, dryRun := range []bool{true, false} {
		req := apply(t, zones("a"))
		req.DryRun = dryRun
		_, err := w.Apply(ctx, "admin/ana", req)
		w.wantOutdated("a new kind", err, "feature zones", "old", "dead")
	}

	block := &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/ana", Block: true}
	_, _, err := w.Provision.Revoke(ctx, "admin/ana", block)
	w.wantOutdated("a new field of a record", err, "feature blocks", "old", "dead")

	if _, err := w.engine.Get(ctx, state.PathFormat); w.blobs() > 0 || !fault.Is(err, fault.NotFound) {
		t.Fatalf("the rejected changes left %d blobs, and reading meta/format gave %v; want 0 blobs and NotFound",
			w.blobs(), err)
	}
	w.wantInUse()

	// Changes that use no new feature still work.
	block.Block = false
	_, _, err = w.Provision.Revoke(ctx, "admin/ana", block)
	must.Do(t, err)
	_, err = w.Provision.RemoveNode(ctx, &iapmeshv1.RemoveNodeRequest{Node: dead.id()})
	must.Do(t, err)

	w.runs(old, nextRelease().Names())
	w.runs(old, nil) // the node is downgraded again
	_, err = w.Apply(ctx, "admin/ana", apply(t, zones("a")))
	w.wantOutdated("after a downgrade", err, "feature zones", "old")

	w.runs(old, nextRelease().Names())
	_, err = w.Apply(ctx, "admin/ana", apply(t, zones("a")))
	must.Do(t, err)
	if diff := cmp.Diff([]string{"zones"}, w.view().FeaturesInUse()); diff != "" {
		t.Errorf("features in use mismatch (-want +got):\n%s", diff)
	}
	w.wantInUse("zones")
}

func TestNodeLackingUsedFeatureIsRejectedOrQuarantined(t *testing.T) {
	t.Parallel()
	w, ctx := startNext(t), t.Context()
	proxy := newJoiner(t, w.boot, "px", "eu-west")
	proxy.body.Features = nextRelease().Names()
	_, err := w.Provision.Join(ctx, proxy.attempt())
	must.Do(t, err)
	applied, err := w.Apply(ctx, "admin/ana", apply(t, zones("a")))
	must.Do(t, err)

	_, err = w.Provision.Join(ctx, newJoiner(t, w.boot, "old", "eu-west").attempt())
	// The error must not be Denied, because a node of release 0.3 would then tell its user to ask for another
	// key.
	wantKind(t, "a join", err, fault.Conflict, "the mesh uses feature zones, which this node lacks")

	// The proxy restarts with release 0.2, which acknowledges revisions that it cannot read.
	w.clock.advance(time.Second)
	process := w.process(proxy)
	process.in <- &iapmeshv1.ReportRequest{Report: &iapmeshv1.NodeReport{Revision: state.RevisionProto(applied.Revision)}}
	wantKind(t, "its report", process.awaitResponse(), fault.Denied, "feature zones")
	if report, _ := w.Reports.Get(proxy.id()); report.GetRevision() != nil {
		t.Errorf("the downgraded node's acknowledgement of %v was accepted, want it ignored", report.GetRevision())
	}
	waittest.Eventually(w.t, "the downgraded node is quarantined", func() bool { return w.node(proxy).State == keyring.NodeQuarantined })
	if warnings := w.Warnings(ctx, w.view()); !slices.ContainsFunc(warnings, func(a *iapmeshv1.Warning) bool {
		return strings.Contains(a.Text, "node px is quarantined and lacks feature zones")
	}) {
		t.Errorf("warnings = %v, want one that px is quarantined and lacks the feature zones", warnings)
	}

	// The node's report from before its upgrade must not undo its release from quarantine.
	w.clock.advance(time.Second)
	_, err = w.Provision.ReleaseNode(ctx, &iapmeshv1.ReleaseNodeRequest{Node: "px"})
	must.Do(t, err)
	w.settled()
	_, err = w.Apply(ctx, "admin/ana", apply(t, zones("b")))
	w.wantOutdated("before it has reported again", err, "feature zones", "px")

	w.runs(proxy, nextRelease().Names())
	if n := w.node(proxy); n.State != keyring.NodeActive {
		t.Errorf("node state after its upgrade = %s, want active", n.State)
	}
}

func TestKeyThatUsesFeatureCanAlwaysBeRevoked(t *testing.T) {
	t.Parallel()
	w := startNext(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.RouteSelector = "shop" })
	lacking := *w.node(w.firstNode)
	lacking.ID, lacking.Name, lacking.Roles, lacking.Features = "n-lacking", "lacking", nil, nil
	w.write(state.PutNode(&lacking))

	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: key.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KEEP})
	must.Do(t, err)
}

func TestFlappingFeatureReportsCauseFewCommits(t *testing.T) {
	t.Parallel()
	w := start(t)
	liar := w.joined(w.boot, "liar", "eu-west")

	var features []string
	for _, name := range strings.Fields("a b c d e f g h") {
		features = append(features, name)
		w.Reports.Set(liar.id(), &iapmeshv1.NodeReport{Features: slices.Clone(features)})
		w.settled()
	}

	if got := w.node(liar).Features; len(got) != 5 {
		t.Errorf("features in the node's record = %q, want only the first 5 changes written", got)
	}
}

func TestLeaderLackingUsedFeatureRefusesWritesAndStepsDown(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.write(state.PutFormat([]string{feature.Gate, "planets"}))

	_, err := w.Act(t.Context(), "change", func(*txn.Tx) error { return errors.New("it has decided") })
	if !fault.Is(err, fault.Unavailable) {
		t.Errorf("Act on a leader that lacks a feature in use: got error %v, want Unavailable", err)
	}
	waittest.Eventually(w.t, "the leader has stepped down", func() bool { term, _ := w.Leading(); return term == 0 })
}

func TestLeaderPreservesUnknownFields(t *testing.T) {
	t.Parallel()
	w, field99 := start(t), []byte{0x98, 0x06, 1}
	key := state.PutKey(w.key(w.boot.ID()))
	key.Value = append(key.Value, field99...)
	w.write(key)

	w.joined(w.boot, "px", "eu-west")
	stored, err := w.engine.Get(t.Context(), key.Key)
	must.Do(t, err)
	if bytes.Equal(stored.Value, key.Value) || !bytes.HasSuffix(stored.Value, field99) {
		t.Errorf("stored key after a join = %x, want it updated with the unknown field 99 preserved", stored.Value)
	}
}
