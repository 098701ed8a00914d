package control_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// apply parses YAML resources into an ApplyRequest.
func apply(t testing.TB, yaml string) *iapmeshv1.ApplyRequest {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	must.Do(t, err)

	req := &iapmeshv1.ApplyRequest{}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name,
			Spec: d.JSON, Source: d.Source})
	}
	return req
}

func zones(names ...string) string {
	var b strings.Builder
	for _, n := range names {
		fmt.Fprintf(&b, "---\nkind: Zone\nname: %s\n", n)
	}
	return b.String()
}

// actions formats each change as "ACTION KIND/NAME", in order.
func actions(changes []*iapmeshv1.ResourceChange) []string {
	var out []string
	for _, c := range changes {
		out = append(out, c.Action+" "+c.Kind+"/"+c.Name)
	}
	return out
}

func wantActions(t *testing.T, what string, changes []*iapmeshv1.ResourceChange, want ...string) {
	t.Helper()
	if diff := cmp.Diff(want, actions(changes)); diff != "" {
		t.Errorf("%s (-want +got):\n%s", what, diff)
	}
}

func (w *fixture) blobs() int {
	w.t.Helper()
	entries, _, err := w.engine.List(w.t.Context(), state.PrefixBlob)
	must.Do(w.t, err)
	return len(entries)
}

const app = "---\nkind: Route\nname: app\nhosts: [app.example.com]\nzone: inner\nupstreams: [{url: " +
	"'http://127.0.0.1:1'}]\nallow: [{anyone: true}]\n"

func TestApplyAndDeleteUpdateConfigUnlessDryRunOrUnchanged(t *testing.T) {
	t.Parallel()
	w := start(t)

	req := apply(t, zones("inner")+app)
	req.DryRun = true
	before := w.view().Revision
	dry, err := w.Apply(t.Context(), "admin/ana", req)
	must.Do(t, err)
	wantActions(t, "dry run", dry.Changes, "create Route/app", "create Zone/inner")
	if w.view().Revision != before || w.blobs() != 0 ||
		len(w.auditLog.with(audit.KindAdmin, "action", "apply")) != 0 {
		t.Error("the dry run wrote to the state or the audit log, want no writes")
	}

	req.DryRun = false
	done, err := w.Apply(t.Context(), "admin/ana", req)
	must.Do(t, err)
	v := w.view()
	if done.Digest != dry.Digest || v.Config.Digest != done.Digest || v.Config.Match("app.example.com",
		"/") == nil || w.source.Problem() != "" || after(done.Revision, v.Revision) {
		t.Errorf("Apply returned digest %x at revision %v, and the view has %x at %v; want the view to serve the applied configuration",
			done.Digest, done.Revision, v.Config.Digest, v.Revision)
	}
	if rs := w.auditLog.with(audit.KindAdmin, "changes", "create Route/app, create Zone/inner"); len(rs) != 1 ||
		rs[0].Actor.Subject != "admin/ana" {
		t.Errorf("apply records = %+v, want one by admin/ana", rs)
	}

	at := w.view().Revision
	same, err := w.Apply(t.Context(), "admin/ana", req)
	must.Do(t, err)
	wantActions(t, "again", same.Changes, "unchanged Route/app", "unchanged Zone/inner")
	if w.view().Revision != at {
		t.Error("applying unchanged resources wrote a new revision, want none")
	}

	_, err = w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Zone", Name: "inner"})
	wantKind(t, "delete what is needed", err, fault.Invalid, "inner")
	_, err = w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Zone", Name: "none"})
	wantKind(t, "delete nothing", err, fault.NotFound, "no Zone/none")
	gone, err := w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Route", Name: "app"})
	must.Do(t, err)
	wantActions(t, "delete", gone.Changes, "delete Route/app")
	if w.view().Config.Match("app.example.com", "/") != nil {
		t.Error("the deleted route is still served")
	}
}

func TestRejectedApplyWritesNothing(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, zones("inner")))))
	read, err := w.Resources(t.Context(), "Zone", "inner")
	must.Do(t, err)

	twice := apply(t, zones("a"))
	twice.Resources = append(twice.Resources, twice.Resources[0])
	stale := apply(t, "kind: Zone\nname: inner\nparents: [outer]\n"+zones("outer"))
	stale.Base = map[string][]byte{"Zone/inner": make([]byte, 32)}
	appeared := apply(t, zones("new"))
	appeared.Base = map[string][]byte{"Zone/new": read.Hashes["Zone/inner"]}
	unexpected := apply(t, zones("b"))
	unexpected.Base = map[string][]byte{"Zone/inner": nil} // the client saw the zone as absent
	many := &iapmeshv1.ApplyRequest{}
	for i := range 5000 {
		many.Resources = append(many.Resources, &iapmeshv1.Resource{Kind: "Zone", Name: fmt.Sprintf("z-%d", i),
			Spec: fmt.Appendf(nil, `{"kind":"Zone","name":"z-%d"}`, i)})
	}

	for what, tc := range map[string]struct {
		req  *iapmeshv1.ApplyRequest
		kind fault.Kind
		says string
	}{
		"a route without its zone": {apply(t, strings.ReplaceAll(app, "zone: inner", "zone: elsewhere")),
			fault.Invalid, "elsewhere"},
		"two wrong at once": {&iapmeshv1.ApplyRequest{Resources: []*iapmeshv1.Resource{{Kind: "Zone",
			Name: "x", Spec: []byte("{")}, {Kind: "Zome", Name: "y"}}}, fault.Invalid, "Zome"},
		"the same twice":         {twice, fault.Invalid, "duplicate Zone/a"},
		"one changed meanwhile":  {stale, fault.Conflict, "somebody changed it"},
		"one that is gone":       {appeared, fault.Conflict, "somebody changed it"},
		"one that has come":      {unexpected, fault.Conflict, "somebody changed it"},
		"more than there may be": {many, fault.Exhausted, "too many resources (5001;"},
	} {
		at, blobs := w.view().Revision, w.blobs()
		_, err := w.Apply(t.Context(), "admin/ana", tc.req)
		wantKind(t, what, err, tc.kind, tc.says)
		if w.view().Revision != at || w.blobs() != blobs {
			t.Errorf("%s: the rejected Apply wrote to the state, want no writes", what)
		}
	}

	good := apply(t, "kind: Zone\nname: inner\nparents: [outer]\n"+zones("outer"))
	good.Base = read.Hashes
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", good)))
}

// Resources that do not fit in one commit still take effect all at once, or not at all.
func TestLargeApplyIsAtomic(t *testing.T) {
	t.Parallel()
	w := start(t)
	const n = 450
	req := &iapmeshv1.ApplyRequest{}
	for i := range n {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: "Zone", Name: fmt.Sprintf("z-%d", i),
			Spec: fmt.Appendf(nil, `{"kind":"Zone","name":"z-%d"}`, i)})
	}

	w.engine.setCommitHook(func(txn store.Txn) (bool, error) {
		for _, e := range txn.Puts {
			if e.Key == state.PathManifest {
				return false, fault.New(fault.Unavailable, "the last commit does not come through")
			}
		}
		return false, nil
	})

	empty := w.view().Config.Digest
	_, err := w.Apply(t.Context(), "admin/ana", req)
	wantKind(t, "the manifest's commit fails", err, fault.Unavailable, "the last commit")
	if w.view().Config.Digest != empty || w.blobs() != n {
		t.Errorf("after the failed commit: configuration digest %x and %d blobs, want the empty configuration and 450 blobs",
			w.view().Config.Digest, w.blobs())
	}

	w.engine.setCommitHook(nil)
	done, err := w.Apply(t.Context(), "admin/ana", req)
	must.Do(t, err)
	got, err := w.Resources(t.Context(), "", "")
	must.Do(t, err)
	if len(got.Resources) != n || len(got.Hashes) != n || string(got.ManifestDigest) != string(done.Digest[:]) {
		t.Errorf("Resources returned %d resources, want 450 with their hashes and the applied digest", len(got.Resources))
	}

	_, err = w.Resources(t.Context(), "Zone", "none")
	wantKind(t, "one that is not there", err, fault.NotFound, "no Zone/none")
}

// Concurrent applies of different resources must not overwrite each other.
func TestConcurrentAppliesAllTakeEffect(t *testing.T) {
	t.Parallel()
	w := start(t)
	errs := make(chan error, 6)
	for i := range cap(errs) {
		req := apply(t, zones(fmt.Sprintf("z-%d", i)))
		go func() { errs <- errOf2(w.Apply(t.Context(), "admin/ana", req)) }()
	}

	for range cap(errs) {
		must.Do(t, <-errs)
	}

	got, err := w.Resources(t.Context(), "Zone", "")
	must.Do(t, err)
	if len(got.Resources) != cap(errs) {
		t.Errorf("stored zones = %d, want %d", len(got.Resources), cap(errs))
	}
}

// The secret's value must not appear in API responses, in the store or in the audit log.
func TestSecretValueIsNeverReadBack(t *testing.T) {
	t.Parallel()
	w := start(t)
	const canary = "canary-5f1e"
	must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "okta", []byte(canary))))

	status, err := w.Status(t.Context())
	must.Do(t, err)
	resources, err := w.Resources(t.Context(), "", "")
	must.Do(t, err)
	entries, _, err := w.engine.List(t.Context(), "")
	must.Do(t, err)
	var stored strings.Builder
	for _, e := range entries {
		stored.WriteString(e.Key)
		stored.Write(e.Value)
	}

	for _, text := range []string{status.String(), resources.String(), stored.String(),
		fmt.Sprintf("%+v", w.auditLog.with(audit.KindAdmin, "name", "okta")[0])} {
		if strings.Contains(text, canary) {
			t.Errorf("the secret's value appears in plaintext in: %.200s", text)
		}
	}
}

// Persistent conflicts, as after a lost term, are reported as Unavailable. Other store errors are Internal.
func TestApplyReportsCommitFailuresByKind(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.engine.setCommitHook(func(store.Txn) (bool, error) { return false, fault.New(fault.Conflict, "another term") })
	_, err := w.Apply(t.Context(), "admin/ana", apply(t, zones("a")))
	wantKind(t, "conflicts without end", err, fault.Unavailable, "try again")

	w.engine.setCommitHook(func(store.Txn) (bool, error) { return false, errors.New("the disk") })
	_, err = w.Apply(t.Context(), "admin/ana", apply(t, zones("a")))
	wantKind(t, "an engine that fails", err, fault.Internal, "the disk")
}

func TestApplyRefusesZeroGuardInJSON(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	spec := `{"kind": "Route", "name": "a", "hosts": ["a.test"], "max_staleness": "0m"}`
	req := &iapmeshv1.ApplyRequest{
		Resources: []*iapmeshv1.Resource{{Kind: "Route", Name: "a", Spec: []byte(spec)}}}

	wantKind(t, "apply", errOf2(w.Apply(t.Context(), "admin/ana", req)), fault.Invalid, "max_staleness: zero")
}
