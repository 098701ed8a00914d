package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// writersFixture is a leader on which several writers change zones.
type writersFixture struct {
	*fixture
	config iapmeshv1.ConfigServiceServer
}

func startWriters(t *testing.T) *writersFixture {
	t.Helper()
	w := &writersFixture{fixture: start(t)}
	w.Register(w, control.Local{})
	must.Get(w.Apply(t.Context(), "admin/root", apply(t, zones("a", "b", "c"))))
	return w
}

func (w *writersFixture) RegisterService(_ *grpc.ServiceDesc, impl any) {
	if service, ok := impl.(iapmeshv1.ConfigServiceServer); ok {
		w.config = service
	}
}

// write runs a step such as "ana file a,b". The three words are the writer, the method, and the zone's
// parents ("-" deletes the zone). With a fourth word, "old", the step is recorded the way release 0.5
// records it. It confirms any revert.
func (w *writersFixture) write(zone, step string, dryRun bool) *iapmeshv1.ApplyResponse {
	w.t.Helper()
	resp, err := w.attempt(zone, step, dryRun, nil)
	if confirm.IsMissing(err) {
		resp, err = w.attempt(zone, step, dryRun, fault.InfoOf(err).Objects)
	}
	must.Do(w.t, err)
	return resp
}

// attempt is like write, but confirms only the given values, and returns the leader's error.
func (w *writersFixture) attempt(
	zone, step string, dryRun bool, confirmed []string,
) (*iapmeshv1.ApplyResponse, error) {
	w.t.Helper()
	w.clock.advance(time.Second)
	words, ref := strings.Fields(step), "Zone/"+zone
	who, how, parents := words[0], words[1], words[2]

	req := &iapmeshv1.ApplyRequest{Delete: []string{ref}}
	if parents != "-" {
		req = apply(w.t, zones(zone)+"parents: ["+parents+"]\n")
	}
	req.Reason, req.DryRun = "because of "+who, dryRun
	req.Confirm = confirmed

	switch how {
	case "gap":
		w.forgetLastChange()
		return nil, nil
	case "file":
		req.FromFiles = true
	case "export1", "export2":
		req.FromFiles, req.Exports = true, map[string]string{ref: how}
	case "no-id":
		req.FromFiles, req.Exports = true, map[string]string{ref: confighistory.NoExportID + confighistory.NewExportID()}
	case "current": // an export without an ID, whose base is the current version
		req.FromFiles, req.Exports = true, map[string]string{}
		req.Base = must.Get(w.Resources(w.t.Context(), "Zone", zone)).Hashes
		confighistory.IdentifyExport(req)
	case "pinned": // a handwritten file, as --prune sends it
		req.FromFiles, req.Base = true, must.Get(w.Resources(w.t.Context(), "Zone", zone)).Hashes
	case "api":
	case "rename":
		req.FromFiles, req.Delete = true, []string{ref}
		req.Resources = apply(w.t, zones(zone+"-2")+"parents: ["+parents+"]\n").Resources
	case "terraform":
		req.Resources[0].Source = confighistory.TerraformSource
	case "claim":
		req.Resources[0].Source, req.Owners = confighistory.TerraformSource, map[string]string{ref: "state"}
	case "delete":
		req.Reason = ""
	case "old-undo":
		req.Reason = "undo 1.2: a mistake"
	case "setup":
		req.Via, req.Reason = how, "iapmesh setup"
		fallthrough
	case "setup-file":
		req.Resources = append(req.Resources, apply(w.t, zones(zone+"-2")).Resources...)
	default:
		req.Via = how
	}

	ctx := txn.WithCaller(w.t.Context(), writerName(who))
	if who == "ci-plan" {
		ctx, req.DryRun = txn.WithRole(ctx, keyring.Viewer), true
	}
	resp, err := w.config.Apply(ctx, req)
	if err == nil && len(words) > 3 {
		w.forgetVia()
	}
	return resp, err
}

func writerName(who string) string {
	if strings.HasPrefix(who, "ci") {
		return "service/" + who
	}
	return who + "@example.com (okta/" + who + ")"
}

func (w *writersFixture) forgetVia() {
	entries, _, err := w.engine.List(w.t.Context(), state.PrefixPastManifest)
	must.Do(w.t, err)

	newest, past := entries[len(entries)-1], new(iapmeshv1.PastManifest)
	must.Do(w.t, proto.Unmarshal(newest.Value, past))
	past.ReplacedVia = ""

	must.Get(w.Act(w.t.Context(), "forget", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		t.Put(store.Entry{Key: newest.Key, Value: must.Get(proto.Marshal(past))})
		return nil
	}))
}

func revertsOf(resp *iapmeshv1.ApplyResponse) []*iapmeshv1.Finding {
	return slices.DeleteFunc(resp.Findings,
		func(f *iapmeshv1.Finding) bool { return f.Code != diag.FindingRevert })
}

func TestApplyWarnsAboutChangesThatItReverts(t *testing.T) {
	t.Parallel()
	w := startWriters(t)

	// The last step reverts the steps that are marked with "!".
	for name, script := range map[string]string{
		"stale":             "ci file a,b; !ana edit a; ci file a,b",
		"stale-and-edited":  "ci file a,b; !ana edit a; ci file a,b,c",
		"two-changes":       "ci file a; !ana edit a,b; !bob edit a,b,c; ci file a",
		"one-of-two":        "ci file a; !ana edit a,b; bob edit a,b,c; ci file a,c",
		"merged":            "ci file a,b; ana edit a; ci file a,c",
		"merged-earlier":    "ci file a,b; ana edit a; ci file a; ci file a,b",
		"adopted":           "ana file a,b; ci file a,b; !ana edit a; ci file a,b",
		"no-op-by-another":  "ci file a,b; !ana edit a; bob file a; ci file a,b",
		"pull-request":      "ci file a,b; !ana edit a; ci-plan file a,b",
		"own-pull-request":  "ci file a,b; ci file a; ci-plan file a,b",
		"first-apply":       "ci file a,b; ana edit a; ci2 file a,b",
		"by-hand":           "ci file a,b; !ana edit a; bob file a,b",
		"by-hand-edited":    "ci file a,b; !ana edit a; bob file a,b,c",
		"by-hand-upload":    "ci file a,b; !ana edit a; bob upload a,b",
		"by-hand-export":    "ci export1 a,b; !ana edit a; bob file a,b",
		"by-hand-earlier":   "bob file a; ci file a,b; !ana edit a; bob file a,b",
		"by-hand-once":      "bob file a,b; ci file a,b; !ana edit a; bob file a,b",
		"by-hand-renamed":   "ci file a,b; !ana edit a; bob rename a,b",
		"by-hand-deleted":   "ci file a; !ana edit -; bob file a",
		"by-hand-stale":     "bob file a,b; !ci file a; bob file a,b",
		"by-hand-merged":    "ci file a,b; ana edit a; bob file a,c",
		"by-hand-seen":      "ci file a,b; ana edit a; bob file a; bob file a,b",
		"fresh-export":      "ci file a,b; ana edit a; bob export1 a,b",
		"own-change":        "ana file a; ana file b; ana file a",
		"own-console":       "ana file a; !ana edit b; ana file a",
		"own-export":        "ana file a; !ana export1 b; ana file a",
		"own-upload":        "ana upload a; !ana edit b; ana upload a",
		"two-exports":       "ana export1 a; !ana export2 b; bob export1 a",
		"shared-export":     "ana export1 a; bob export1 b; ana export1 a",
		"terraform":         "ana terraform a; !ana file b; bob terraform a",
		"shared-terraform":  "ana terraform a; bob terraform b; ana terraform a",
		"terraform-replace": "ana terraform a; ana delete -; ana terraform a",
		"form":              "ana edit a; !ci file a,b; ana edit a",
		"ordinary-form":     "ana edit a; ci file a,b,c; ana edit a,c",
		"undo":              "ana undo a; bob edit b; ana undo a",
		"undo-by-old-cli":   "ana file a; bob edit b; ana old-undo a",
		"after-undo":        "ana file a; ana file b; !ana undo a; ana file b",
		"already-undone":    "ci file a; ana edit b; ana undo a; ci file a,c",
		"created-again":     "ci file a; !ana edit -; ci file b",
		"deleted-again":     "ci file a; ci file -; !ana edit a; bob edit b; ci file -",
		"prune-undone":      "ci file a; ci file -; !ana undo a; ci file -",
		"replaced":          "ci file a,b; ana edit -; !bob edit a; ci file a,b",
		"ordinary-deletion": "ci file a; ana edit b; ci file -",
		"setup":             "ana setup a; !ana export1 b; ana file a",
		"setup-edited":      "ana setup a; ana file b; ana file a",
		"setup-colleague":   "ana setup a; !ana edit b; bob setup-file a,c",
		"setup-other-file":  "ana setup a; ana edit b; bob file a",
		"setup-service":     "ana setup a; !ana edit b; ci setup-file a",
		"no-id":             "ana no-id a; !ana file b; ana no-id a",
		"no-id-after-setup": "ana setup a; ana edit b; ana no-id a",
		"no-id-plan":        "ci no-id a; !ana edit b; ci-plan no-id a",
		"renamed":           "ci file a,b; !ana edit a; ci rename a,b",
		"renamed-export":    "ci export1 a,b; !ana edit a; ci rename a,b",
		"renamed-plan":      "ci export1 a,b; !ana edit a; ci-plan rename a,b",
		"renamed-merged":    "ci file a,b; ana edit a; ci rename a",
		"pruned-elsewhere":  "ci2 file a; ci2 file -; ci-plan file a",
		"deleted-elsewhere": "ci2 file a; !ana edit -; ci-plan file a",
		"old-setup":         "ana setup a old; !ana export1 b old; bob setup-file a",
		"old-history":       "ci file a old; !ana edit b old; ci file a",
		"gap":               "ci file a; ci file b; - gap -; ana edit b,c; ci file a,c",
	} {
		steps := strings.Split(script, "; ")
		var want []string
		for _, step := range steps[:len(steps)-1] {
			step, reverted := strings.CutPrefix(step, "!")
			if resp := w.write(name, step, false); reverted {
				who := strings.Fields(step)[0]
				at := state.Time(must.Get(w.Resources(t.Context(), "Zone", "a")).Manifest.At)
				want = slices.Insert(want, 0, fmt.Sprintf(`%s by %s at %s (reason: "because of %s")`,
					state.RevisionOf(resp.Rollout.Revision), writerName(who), phrase.Time(at), who))
			}
		}

		matches := func(f *iapmeshv1.Finding, text string) bool {
			return strings.Contains(f.Text, text) && strings.HasPrefix(text, f.Revision+" ") &&
				f.Objects[0] == "zone/"+name
		}
		for _, dryRun := range []bool{true, false} {
			if got := revertsOf(w.write(name, steps[len(steps)-1], dryRun)); !slices.EqualFunc(got, want, matches) {
				t.Errorf("%s, dry run %t: revert findings = %v, want %q", name, dryRun, got, want)
			}
		}
	}
}

func TestApplyWarnsWhenItRevertsRestore(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	w.set(titledRoute("r", "A"))
	snapshot := w.saveSnapshot()
	w.set(titledRoute("r", "B"))
	restored := w.restoreSnapshot(snapshot)

	req := apply(t, titledRoute("r", "B"))
	req.Confirm = []string{diag.Revision.Ref(restored.String())}
	got := must.Get(w.Apply(t.Context(), "admin/ana", req)).Warnings
	want := fmt.Sprintf("title, which reverts revision %s by a snapshot restore", restored)
	if !strings.Contains(strings.Join(got, "\n"), want) {
		t.Errorf("the warnings are %q, want %q", got, want)
	}
}

func TestUnchangedApplyIsRecordedOncePerWriter(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	for _, step := range []string{"ana file a", "ci file a", "bob export1 a"} {
		w.write("z", step, false)
	}

	before := must.Get(w.engine.Get(t.Context(), state.PathManifest)).Revision
	for _, step := range []string{"ana file a", "ci file a", "bob export2 a", "bob edit a"} {
		w.write("z", step, false)
		if must.Get(w.engine.Get(t.Context(), state.PathManifest)).Revision != before {
			t.Fatalf("step %q rewrote the manifest, want no write for an unchanged resource", step)
		}
	}
}

func TestGetResourcesReportsWriters(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	for name, tc := range map[string]struct{ script, service string }{
		"edited":        {"ci file a; ana edit b; bob file c", "service/ci"},
		"adopted":       {"ana file a; ci file a", "service/ci"},
		"exported":      {"ana file a; ci export1 a", "service/ci"},
		"from-setup":    {"ana setup a; ci setup-file a", "service/ci"},
		"old-history":   {"ci file a old", "service/ci"},
		"undeleted":     {"ci file a; ana edit -; ana undo a", "service/ci"},
		"taken-over":    {"ci file a; ci2 file a", "service/ci2"},
		"taken-back":    {"ci file a; ci2 file a; ci file a", "service/ci"},
		"manual":        {"ana edit a", ""},
		"terraform":     {"ci terraform a", ""},
		"deleted":       {"ci file a; ana edit -", ""},
		"name-reused":   {"ci file a; ana edit -; ana edit a", ""},
		"prune-undone":  {"ci file a; ci file -; ana undo a", "service/ci"},
		"never-applied": {"ana edit a; ci file -; ana undo a", ""},
	} {
		for step := range strings.SplitSeq(tc.script, "; ") {
			w.write(name, step, false)
		}

		got := must.Get(w.config.GetResources(txn.WithCaller(t.Context(), "service/ci"),
			&iapmeshv1.GetResourcesRequest{Kind: "Route", WithWriters: true})).Writers
		service, own := got.Services["Zone/"+name], slices.Contains(got.AppliedByCaller, "Zone/"+name)
		if service != tc.service || own != (tc.service == "service/ci") {
			t.Errorf("%s: applied by service %q (by the caller: %t), want service %q", name, service, own, tc.service)
		}
	}
}

func TestApplyDoesNotAttributeOtherWritersResourcesToUser(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	for name, script := range map[string]string{
		"own":         "ana file a; ana export1 b",
		"own-export":  "ana export1 a",
		"own-adopted": "bob edit a; ana export1 a; ana file a",
		"console":     "bob edit a; ana export1 a",
		"no-id":       "bob edit a; ana no-id b",
		"ci":          "ci file a; ana export1 a",
		"hotfix":      "ci file a; ana file b",
	} {
		for step := range strings.SplitSeq(script, "; ") {
			w.write(name, step, false)
		}
	}

	want := []string{"Zone/own", "Zone/own-adopted", "Zone/own-export"}
	if got := w.appliedBy(writerName("ana")); !slices.Equal(got, want) {
		t.Errorf("resources applied by ana = %q, want %q", got, want)
	}
}

func (w *writersFixture) appliedBy(caller string) []string {
	return must.Get(w.config.GetResources(txn.WithCaller(w.t.Context(), caller),
		&iapmeshv1.GetResourcesRequest{Kind: "Route", WithWriters: true})).Writers.AppliedByCaller
}

func TestApplyDetectsRevertInRenamedRoute(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	route := func(name, host, upstream, title string) string {
		return fmt.Sprintf("{kind: Route, name: %s, hosts: [%s.example.com], title: %s, "+
			"upstreams: [{url: 'http://%s.localhost', region: eu-west}]}", name, host, title, upstream)
	}
	must.Get(w.Apply(t.Context(), "service/ci", apply(t, route("crm", "crm", "crm", "Old"))))
	w.set(route("crm", "crm", "crm", "New"))

	for file, want := range map[string]bool{
		route("crm2", "crm", "other", "Old"):   true,
		route("crm2", "other", "crm", "Old"):   true,
		route("crm2", "crm", "crm", "New"):     false,
		route("crm2", "other", "other", "Old"): false,
	} {
		req := apply(t, file)
		req.Delete, req.DryRun = []string{"Route/crm"}, true
		got := strings.Join(must.Get(w.Apply(t.Context(), "service/ci", req)).Warnings, "\n")
		if strings.Contains(got, "title in Route/crm2, which reverts") != want {
			t.Errorf("%s: the warnings are %q, want a revert: %t", file, got, want)
		}
	}
}

func TestOnlyDryRunChecksRevertsOnBehalfOfAnotherService(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	w.write("z", "ci file a,b", false)
	w.write("z", "ana edit a", false)

	for _, dryRun := range []bool{true, false} {
		if got := revertsOf(w.write("z", "bob service/ci a,b", dryRun)); (len(got) == 1) != dryRun {
			t.Errorf("dry run %t: revert findings = %v, want one only in a dry run", dryRun, got)
		}
	}
}

func TestApplyWarnsAboutRevertsWhenRouteIsRecreated(t *testing.T) {
	t.Parallel()
	const (
		route = "{kind: Route, name: crm, hosts: [crm.example.com], answer: {status: 200}}\n"
		mfa   = `---
kind: Policy
name: mfa
cedar: |
  @id("mfa")
  forbid (principal, action, resource == Route::"crm")
  unless { context.session has mfaAge && context.session.mfaAge <= duration("1h") };
`
	)
	w := startHistory(t)
	ci := func(req *iapmeshv1.ApplyRequest, revert string) {
		t.Helper()
		w.clock.advance(time.Second)
		req.FromFiles = true
		got := strings.Join(w.applyConfirmed("service/ci", req).Warnings, "\n")
		if !strings.Contains(got, revert) || strings.Contains(got, "revert") != (revert != "") {
			t.Errorf("the warnings are %q, want %q", got, revert)
		}
	}
	prune := &iapmeshv1.ApplyRequest{Delete: []string{"Route/crm", "Policy/mfa"}}

	t.Log("the route is recreated without the policy that another writer added")
	ci(apply(t, route), "")
	w.set(mfa)
	ci(prune, "")
	byHand := apply(t, route)
	byHand.DryRun, byHand.FromFiles = true, true
	if got := must.Get(w.Apply(t.Context(), writerName("bob"), byHand)).Warnings; !strings.Contains(
		strings.Join(got, "\n"), "without Policy/mfa, which reverts") {
		t.Errorf("warnings of a manual apply = %q, want one about the missing Policy/mfa", got)
	}
	ci(apply(t, route), "without Policy/mfa, which reverts")

	t.Log("the route is recreated with the policy, which then belongs to the CI files")
	w.set(mfa)
	ci(prune, "deletes the resource again")
	ci(apply(t, route+mfa), "")
	ci(prune, "")
	ci(apply(t, route), "")

	t.Log("a snapshot restore recreates the route")
	prune.Delete = prune.Delete[:1]
	snapshot := w.saveSnapshot()
	ci(prune, "")
	w.restoreSnapshot(snapshot)
	writers := &writersFixture{fixture: w.fixture}
	w.Register(writers, control.Local{})
	if got := writers.appliedBy("service/ci"); !slices.Contains(got, "Route/crm") {
		t.Errorf("resources applied by service/ci = %q, want Route/crm among them", got)
	}
	ci(prune, "by a snapshot restore")

	t.Log("the route is recreated after an administrator deleted it, and then with another host")
	ci(apply(t, route), "")
	w.applyConfirmed("admin/ana", prune)
	ci(apply(t, route), "creates the resource again")
	w.applyConfirmed("admin/ana", prune)
	ci(apply(t, strings.Replace(route, "crm.", "other.", 1)), "")
}

func TestRepeatedLargeApplyEventuallyRecordsWriterOfAllResources(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	names := make([]string, control.MaxResources-10)
	for i := range names {
		names[i] = fmt.Sprintf("z%062d", i)
	}
	req := apply(t, zones(names...))
	must.Get(w.Apply(t.Context(), "admin/root", req))

	// Long names and a long export ID make the record too large for one commit.
	req.Exports = map[string]string{}
	for _, name := range names {
		req.Exports["Zone/"+name] = strings.Repeat("e", 32)
	}

	var recorded []int
	for !slices.Contains(recorded, len(names)) {
		if len(recorded) == 8 {
			t.Fatalf("successive applies recorded %v resources, want all %d within 8 applies", recorded, len(names))
		}
		w.clock.advance(time.Second)
		must.Get(w.Apply(t.Context(), "service/ci", req))
		recorded = append(recorded, len(w.appliedBy("service/ci")))
	}

	if len(recorded) == 1 {
		t.Error("the resources fit in one record, so the test needs more of them")
	}
	if got := w.appliedBy("admin/root"); !slices.Contains(got, "Zone/a") {
		t.Errorf("resources applied by admin/root = %q, want Zone/a from the first apply still in the history", got)
	}
}
