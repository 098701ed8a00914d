package hostcmd

import (
	"fmt"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/snapshotfile"
	"github.com/iapmesh/iapmesh/node/state"
)

// unsafeRule is a stored mistake that this release closes or warns about. See resource.Hazard.
type unsafeRule struct {
	Resource string `json:"resource"`
	Code     string `json:"code"`
	Closed   bool   `json:"closed"` // some callers whom an older release admits lose their access
	Problem  string `json:"problem"`
	Edit     string `json:"edit"`
}

// unsafeRulesIn returns the unsafe rules in a snapshot's configuration.
func unsafeRulesIn(s *snapshotfile.Snapshot) (rules []unsafeRule, err error) {
	view, err := state.Build(s.Entries, s.Revision)
	if err != nil {
		return nil, fmt.Errorf("read the configuration: %w", err)
	}

	for _, h := range view.Config.Hazards() {
		rules = append(rules, unsafeRule{Resource: h.Resource.String(), Code: h.Code, Closed: h.Closes(),
			Problem: h.Effect(), Edit: h.Edit()})
	}
	return rules, nil
}

// drawUnsafeRules lists the closed rules, and then the rules that stay in force.
func drawUnsafeRules(t *cli.Table, rules []unsafeRule) {
	section := func(closed bool, heading string) {
		for _, r := range rules {
			if r.Closed != closed {
				continue
			}
			if heading != "" {
				t.Line("")
				t.Line("%s", heading)
				heading = ""
			}
			t.Line("  %s: %s.", r.Resource, r.Problem)
			t.Line("    %s", r.Edit)
		}
	}

	section(true, "Closed by this release. Edit these before you upgrade, or some callers lose access:")
	section(false, "Kept by this release, with an urgent warning:")
}
