package control_test

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func textsWithCode(findings finding.List, code string) (texts []string) {
	for _, f := range findings {
		if f.Code == code {
			texts = append(texts, f.Text)
		}
	}
	return texts
}

func (w *writersFixture) provenance(ref string) *iapmeshv1.ResourceProvenance {
	resp := must.Get(w.config.GetResources(w.t.Context(), &iapmeshv1.GetResourcesRequest{WithWriters: true}))
	return resp.Writers.Provenance[ref]
}

func TestApplyWarnsWhenResourceChangesManager(t *testing.T) {
	t.Parallel()
	w := startWriters(t)

	const terraform, fromCI = "managed by Terraform", "service/ci2 takes over from service/ci."
	for name, tc := range map[string]struct{ script, want string }{
		"edit-of-terraform":   {"ana claim a; bob file b", terraform},
		"every-edit":          {"ana claim a; ci file b; ci file c", terraform},
		"copy-of-terraform":   {"ana claim a; ci file a", terraform},
		"copy-again":          {"ana claim a; ci file a; ci file a", ""},
		"imported":            {"ci file a; ana claim a; ci file a", terraform},
		"imported-again":      {"ci file a; ana claim a; ci file a; ci file a", ""},
		"imported-plan":       {"ci file a; ana claim a; ci-plan file a", terraform},
		"no-owner":            {"ana terraform a; ci file b; ci file c", terraform},
		"no-owner-old-leader": {"ana terraform a old; ci file b", terraform},
		"destroyed":           {"ana claim a; ana delete -; ci file a; ci file b", ""},
		"unedited-export":     {"ana claim a; bob export1 a", ""},
		"edited-export":       {"ana claim a; bob export1 b", terraform},
		"terraform-imports":   {"ci file a; ana claim a", ""},
		"terraform-updates":   {"ci file a; ana claim a; ana terraform b", ""},
		"console":             {"ana claim a; bob upload b", ""},
		"second-pipeline":     {"ci file a; ci2 file a", fromCI},
		"second-edits":        {"ci file a; ci2 file b", fromCI},
		"second-again":        {"ci file a; ci2 file a; ci2 file b", ""},
		"taken-back":          {"ci2 file a; ci file a; ci2 file a", fromCI},
		"preview":             {"ci file a; ci-plan service/ci2 a", fromCI},
		"own-preview":         {"ci file a; ci-plan service/ci b", ""},
		"pull-request":        {"ci file a; ci-plan file b", ""},
		"first-pipeline":      {"ana file a; ci file a", ""},
		"hotfix":              {"ci file a; ana file b", ""},
		"after-hotfix":        {"ci file a; ana file b; ci file b", ""},
		"name-reused":         {"ci file a; ci file -; ci2 file a; ci2 file b", ""},
	} {
		steps := strings.Split(tc.script, "; ")
		for _, step := range steps[:len(steps)-1] {
			w.write(name, step, false)
		}

		for _, dryRun := range []bool{true, false} {
			got := textsWithCode(w.write(name, steps[len(steps)-1], dryRun).Findings, diag.FindingHandover)
			if tc.want == "" && len(got) > 0 ||
				tc.want != "" && (len(got) != 1 || !strings.HasPrefix(got[0], "Zone/"+name+": "+tc.want)) {
				t.Errorf("%s, dry run = %t: handover findings = %q, want %q", name, dryRun, got, tc.want)
			}
		}
	}
}

func TestRenamedServiceGetsOneResourceTakeoverWarning(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	req := apply(t, zones("s", "t", "u", "v", "w", "x", "y"))
	must.Get(w.Apply(t.Context(), "service/old", req))

	got := must.Get(w.Apply(t.Context(), "service/new", req)).Warnings
	if len(got) != 1 || !strings.Contains(got[0], "Zone/w and 2 more: service/new takes over from service/old") {
		t.Errorf("warnings = %q, want one that service/new takes over from service/old", got)
	}
}

func TestProvenanceListsWhoAppliedResource(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	must.Get(w.Apply(t.Context(), "admin/root",
		apply(t, "{kind: Service, name: ci}\n---\n{kind: Service, name: ci2}")))

	ci, ci2, ana := "service/ci", "service/ci2", writerName("ana")
	for name, tc := range map[string]struct {
		script    string
		appliedBy []string
		terraform bool
		shared    string
	}{
		"console":        {script: "ana edit a"},
		"files":          {script: "ana upload a; ci file a; bob edit b", appliedBy: []string{ci, ana}},
		"imported":       {script: "ci file a; ana claim a; ci file b", appliedBy: []string{ci}, terraform: true},
		"no-owner":       {script: "ana terraform a; ci file b", appliedBy: []string{ci}, terraform: true},
		"name-reused":    {script: "ana claim a; ana delete -; ci file b", appliedBy: []string{ci}},
		"moved":          {script: "ci file a; ci2 file a", appliedBy: []string{ci2, ci}},
		"taken-back":     {script: "ci file a; ci2 file a; ci file a", appliedBy: []string{ci, ci2}, shared: ci2},
		"moved-again":    {script: "ci file a; ci2 file a; ci file a; ci2 file a", appliedBy: []string{ci2, ci}},
		"former-service": {script: "ci file a; ci3 file a; ci file a", appliedBy: []string{ci, "service/ci3"}},
	} {
		for step := range strings.SplitSeq(tc.script, "; ") {
			w.write(name, step, false)
		}

		want := &iapmeshv1.ResourceProvenance{AppliedBy: tc.appliedBy, Complete: true, Terraform: tc.terraform,
			SharedWith: tc.shared}
		if diff := cmp.Diff(want, w.provenance("Zone/"+name), protocmp.Transform()); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}

	w.write("other", "ci2 file a", false)
	if got := w.provenance("Zone/taken-back").SharedWith; got != "" {
		t.Errorf("SharedWith = %s after that service applied its files without the resource, want it empty", got)
	}

	w.write("other", "- gap -", false)
	if w.provenance("Zone/files").Complete {
		t.Error("provenance is marked Complete despite a gap in the history, want it incomplete")
	}
}

func TestApplyWarnsButLeavesRouteManagedByIngressController(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	const name = "shop.k8s.web.abc"
	must.Get(w.Apply(t.Context(), "admin/root", apply(t, "{kind: Service, name: ingress}")))

	create := apply(t, titledRoute(name, "Ingress"))
	create.Base = map[string][]byte{"Route/" + name: nil}
	must.Get(w.Apply(t.Context(), "service/ingress", create))

	check := func(title, controller string) {
		t.Helper()
		w.clock.advance(time.Second)
		warnings := must.Get(w.Apply(t.Context(), "service/ci", apply(t, titledRoute(name, title)))).Warnings
		warned := strings.Contains(strings.Join(warnings, "\n"), "the Ingress controller (service/ingress)")
		if got := w.provenance("Route/" + name).IngressController; got != controller || warned != (got != "") {
			t.Errorf("IngressController = %q, want %q, with a warning only if it is set; warnings: %q",
				got, controller, warnings)
		}
	}
	check("Ingress", "service/ingress")
	check("Edited", "service/ingress")

	must.Get(w.Apply(t.Context(), "admin/root", &iapmeshv1.ApplyRequest{Delete: []string{"Service/ingress"}}))
	check("Uninstalled", "")
}

// TestApplyWarnsAboutChangesThatItReverts covers reverts by a person.
func TestApplyWarnsOfRevertingChangeMadeSinceAnotherServiceApplied(t *testing.T) {
	t.Parallel()
	w := startWriters(t)
	for _, by := range []string{"service/renamed", "admin/bob"} {
		_, name, _ := strings.Cut(by, "/")
		w.write(name, "ci file a,b", false)
		w.write(name, "ana edit a", false)

		req := apply(t, zones(name)+"parents: [a, b]\n")
		req.Via, req.DryRun = "file", true
		resp := must.Get(w.config.Apply(txn.WithCaller(t.Context(), by), req))
		got := textsWithCode(resp.Findings, diag.FindingInheritedRevert)
		if len(got) != 1 || !strings.Contains(got[0], "by "+writerName("ana")) || len(revertsOf(resp)) > 0 {
			t.Errorf("apply by %s: findings = %v, want one inherited revert of ana's change and no ordinary revert",
				by, resp.Findings)
		}
	}
}
