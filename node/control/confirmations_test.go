package control_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// applyConfirmed applies a request with the confirmations that its dry run asks for.
func (w *fixture) applyConfirmed(by string, req *iapmeshv1.ApplyRequest) *control.Applied {
	w.t.Helper()
	applied, err := w.Apply(w.t.Context(), by, req)
	if confirm.IsMissing(err) {
		req = proto.CloneOf(req)
		req.Confirm = fault.InfoOf(err).Objects
		applied, err = w.Apply(w.t.Context(), by, req)
	}
	must.Do(w.t, err)
	return applied
}

func TestLeaderRefusesRevertsUnlessTheyAreDeliberate(t *testing.T) {
	t.Parallel()
	w := startWriters(t)

	for name, tc := range map[string]struct {
		script  string
		refused bool
	}{
		"file":           {"bob file a,b; ana edit a; bob file a,b,c", true},
		"upload":         {"bob upload a,b; ana edit a; bob upload a,b", true},
		"api":            {"bob api a,b; ana edit a; bob api a,b", true},
		"inherited":      {"ci file a,b; ana edit a; ci2 file a,b", true},
		"pinned":         {"bob file a,b; ana edit a; bob pinned a,b", true},
		"back-at-base":   {"ci file a; ci current a,b; ana edit a; ci current a,b", true},
		"their-deletion": {"bob file a; ana delete -; bob file a", true},

		"own-deletion": {"bob file a; bob delete -; bob file a", false},
		"current-base": {"ci file c; ci current a,b; ana edit a; ci current a,b", false},
		"merged":       {"bob file a,b; ana edit a; bob file a,c", false},
		"form":         {"ana edit a; ci file a,b; ana edit a", false},
		"undo":         {"ana undo a; bob edit b; ana undo a", false},
		"terraform":    {"ana terraform a; bob edit b; ana terraform a", false},
	} {
		steps := strings.Split(tc.script, "; ")
		last := steps[len(steps)-1]
		for _, step := range steps[:len(steps)-1] {
			w.write(name, step, false)
		}

		missing := confirm.Values(confirm.Missing(w.write(name, last, true).Findings))
		_, err := w.attempt(name, last, false, []string{"revision/9.9", "zone/" + name})
		if (len(missing) > 0) != tc.refused || (fault.CodeOf(err) == diag.ErrorRevertRefused) != tc.refused {
			t.Errorf("%s: the dry run asks for %q and the apply returns %v, want refused = %t", name, missing, err,
				tc.refused)
		}
		if _, err := w.attempt(name, last, false, missing); err != nil {
			t.Errorf("%s: apply with the confirmations %q: %v", name, missing, err)
		}
	}
}

func TestRefusedRevertSaysWhoGetsIn(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	const route = "--- {kind: Route, name: crm, hosts: [crm.example.com], answer: {status: 200}, "
	file := apply(t, route+"allow: [{anyone: true}]}\n--- {kind: Zone, name: own}")
	must.Get(w.Apply(t.Context(), "admin/bob", file))
	w.applyConfirmed("admin/ana", apply(t, route+"title: CRM}"))

	_, err := w.Apply(t.Context(), "admin/bob", file)
	if err == nil || !strings.Contains(err.Error(), "lets anyone in again") {
		t.Errorf("apply of the stale file = %v, want a refusal that names who gets in", err)
	}

	t.Log("the author's own deletion is protected too, if the files have another change")
	must.Get(w.config.DeleteResource(txn.WithCaller(t.Context(), "admin/bob"),
		&iapmeshv1.DeleteResourceRequest{Kind: "Zone", Name: "own"}))
	if _, err := w.Apply(t.Context(), "admin/bob", apply(t, zones("own", "new"))); !confirm.IsMissing(err) {
		t.Errorf("apply = %v, want a refusal", err)
	}
}

func TestLeaderRefusesRemovalThatMakesPathPublic(t *testing.T) {
	t.Parallel()
	const (
		admin = "shop.k8s.admin"
		shop  = "--- {kind: Route, name: shop, hosts: [shop.example.com], answer: {status: 200}, allow: [{anyone: true}]}\n"
		guard = "--- {kind: Route, name: " + admin + ", hosts: [shop.example.com], answer: {status: 200}, path: /admin}\n"
	)
	w := startWriters(t)
	deletion := func(via string) *iapmeshv1.ApplyRequest {
		return &iapmeshv1.ApplyRequest{Delete: []string{"Route/" + admin}, Via: via}
	}
	base := w.applyConfirmed("admin/root", apply(t, shop+guard)).Digest

	for _, req := range []*iapmeshv1.ApplyRequest{deletion(confighistory.ViaFile), deletion(confighistory.ViaEdit),
		deletion(confighistory.ViaUndo), deletion(confighistory.ViaTerraform),
		apply(t, strings.Replace(guard, "/admin", "/staff", 1))} {
		req.Confirm = []string{"route/shop"}
		_, err := w.Apply(t.Context(), "service/ci", req)
		if info := fault.InfoOf(err); info.Code != diag.FindingAddressPublic || info.Objects[0] != "route/"+admin {
			t.Errorf("Apply(%v) = %v, want a refusal that names route/%s", req, err, admin)
		}
	}

	req := &iapmeshv1.DeleteResourceRequest{Kind: "Route", Name: admin}
	if _, err := w.config.DeleteResource(t.Context(), req); !confirm.IsMissing(err) {
		t.Errorf("DeleteResource = %v, want a refusal", err)
	}
	stored := must.Get(w.Resources(t.Context(), "Route", admin))
	if !slices.Equal(stored.ManifestDigest, base[:]) {
		t.Fatal("a refused request has changed the configuration")
	}

	req.Confirm = []string{"route/" + admin}
	must.Get(w.config.DeleteResource(t.Context(), req))

	t.Log("the Ingress controller withdraws its route without a confirmation")
	w.applyConfirmed("admin/root", apply(t, guard))
	withdrawal := deletion("")
	withdrawal.Base = stored.Hashes
	if _, err := w.Apply(t.Context(), "admin/ana", withdrawal); !confirm.IsMissing(err) {
		t.Errorf("an administrator's deletion = %v, want a refusal", err)
	}
	must.Get(w.Apply(t.Context(), "service/ingress", withdrawal))
}
