package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestPlanWarnsAboutUncoveredHostUnlessItProvidesCertificates(t *testing.T) {
	t.Parallel()
	checked := &resource.Settings{Certificates: []resource.SecretRef{{Secret: "apps"}}}
	planSettings := func(s resource.Settings) func(*previewer) {
		return func(p *previewer) {
			put(&p.planned, checked.Ref(), plannedChange{change: change{after: resource.Document{Spec: &s}}})
		}
	}

	for name, c := range map[string]struct {
		plan  func(*previewer)
		warns bool
	}{
		"unrelated secret":   {func(p *previewer) { p.noteWrittenSecret("sso-client") }, true},
		"unrelated setting":  {planSettings(resource.Settings{Certificates: checked.Certificates}), true},
		"replaced secret":    {func(p *previewer) { p.noteWrittenSecret("apps") }, false},
		"other certificates": {planSettings(resource.Settings{}), false},
		"unknown Settings":   {func(p *previewer) { put(&p.unknown, checked.Ref(), true) }, false},
	} {
		p := &previewer{mesh: new(mesh)}
		c.plan(p)

		all := finding.List{finding.New(diag.FindingCertificateMissing, "uncovered", "route/wiki")}
		f := p.classify(all, effect{after: &resource.Configuration{Settings: checked}})
		if warns := len(f.warnings) > 0; warns != c.warns {
			t.Errorf("%s: the plan warns = %t, want %t", name, warns, c.warns)
		}
		if warns := len(p.report.unseen([]string{"uncovered"})) > 0; warns != c.warns {
			t.Errorf("%s: the apply would warn = %t, want %t", name, warns, c.warns)
		}
	}
}
