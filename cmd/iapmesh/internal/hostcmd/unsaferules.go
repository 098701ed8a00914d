package hostcmd

import (
	"fmt"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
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

// reviewRules adds what this release would close in a snapshot's configuration.
func (out *checkedSnapshot) reviewRules(s *snapshotfile.Snapshot) error {
	view, err := state.Build(s.Entries, s.Revision)
	if err != nil {
		return fmt.Errorf("read the configuration: %w", err)
	}

	for _, h := range view.Config.Hazards() {
		edit := h.Edit()
		if h.Resource.Kind != "Route" {
			edit += ", but only once every node is upgraded, and that prevents a rollback"
		}
		out.UnsafeRules = append(out.UnsafeRules, unsafeRule{Resource: h.Resource.String(), Code: h.Code,
			Closed: h.Closes(), Problem: h.Effect(), Edit: edit})
	}
	out.UnsafeRules = append(out.UnsafeRules, upstreamsWithoutProxy(view)...)
	out.Warnings = append(out.Warnings, upgradeWarnings(view)...)
	return nil
}

// upstreamsWithoutProxy lists the upstreams whose region has no proxy. Release 0.8 connects to them from
// other regions, except in a delegated zone.
func upstreamsWithoutProxy(view *state.View) (rules []unsafeRule) {
	hasProxy := view.ProxyRegions()
	for _, r := range view.Config.Routes {
		for i, u := range r.Upstreams {
			if u.Region == "" || hasProxy[u.Region] || view.Config.DelegatedZones[r.Zone] != nil {
				continue
			}

			rules = append(rules, unsafeRule{Resource: r.Ref().String(), Code: diag.WarnRouteNoProxy, Closed: true,
				Problem: fmt.Sprintf("upstreams[%d]: region %s has no proxy, and proxies in other regions do not "+
					"connect to %s", i, u.Region, u.URL),
				Edit: "If every proxy reaches the same server at this address, remove region from the upstream. " +
					"Otherwise, add a proxy to region " + u.Region})
		}
	}
	return rules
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
