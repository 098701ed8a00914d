package rollout

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// affected finds the routes whose users fail by what a warning is about.
type affected struct {
	view       *state.View
	reports    *Reports
	bySelector map[string]string // thousands of nodes have a few selectors
}

// affectedBy has the kinds whose subject is no route, and by which users fail all the same.
var affectedBy = map[iapmeshv1.WarningKind]func(*affected, *iapmeshv1.Warning) string{ // never written
	iapmeshv1.WarningKind_WARNING_KIND_RESTORATION:         (*affected).all,
	iapmeshv1.WarningKind_WARNING_KIND_CLOCK:               (*affected).ofNode,
	iapmeshv1.WarningKind_WARNING_KIND_COPY:                (*affected).ofNode,
	iapmeshv1.WarningKind_WARNING_KIND_NODE_PROBLEM:        (*affected).ofNode,
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_FILE:    (*affected).ofNode,
	iapmeshv1.WarningKind_WARNING_KIND_USER_PORT:           (*affected).ofNode,
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT:               (*affected).ofFullSpool,
	iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN:         (*affected).ofRegion,
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_MISSING: (*affected).ofHosts,
	iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN:             (*affected).ofProvider,
	iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER:   (*affected).ofProvider,
}

// nameRoutes adds the routes that a warning affects to its text.
func (t *Tracker) nameRoutes(v *state.View, warnings []*iapmeshv1.Warning) {
	a := &affected{view: v, reports: t.Reports, bySelector: map[string]string{}}
	for i, w := range warnings {
		find := affectedBy[w.Kind]
		if find == nil {
			continue
		}
		if routes := find(a, w); routes != "" { // whoever made the warning may keep it, so it is copied
			warnings[i] = &iapmeshv1.Warning{Kind: w.Kind, Subject: w.Subject, Command: w.Command, Since: w.Since,
				Text: w.Text + ". This affects " + routes}
		}
	}
}

// routes names those that match; empty: none does.
func (a *affected) routes(match func(*resource.Route) bool) string {
	var names []string
	for _, r := range a.view.Config.Routes {
		if match(r) {
			names = append(names, r.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	return health.Routes(names)
}

func (a *affected) selectedBy(selector string) string {
	routes, known := a.bySelector[selector]
	if !known {
		routes = a.routes(func(r *resource.Route) bool { return r.Selected(selector) })
		a.bySelector[selector] = routes
	}
	return routes
}

func (a *affected) all(*iapmeshv1.Warning) string { return a.selectedBy("") }

func (a *affected) ofNode(w *iapmeshv1.Warning) string {
	n := a.view.Keyring.Nodes[w.Subject]
	if n == nil || !n.HasRole(keyring.RoleProxy) {
		return ""
	}
	return a.selectedBy(n.RouteSelector)
}

func (a *affected) ofFullSpool(w *iapmeshv1.Warning) string {
	n := a.view.Keyring.Nodes[w.Subject]
	if report, _ := a.reports.Get(w.Subject); report.GetAuditFullness() < 1 {
		return ""
	}
	return a.routes(func(r *resource.Route) bool { return a.view.Selects(n, r) && !r.ServeUnrecorded() })
}

// ofRegion leaves out proxies behind NAT: no user is sent there, and their routes have their own warning.
func (a *affected) ofRegion(w *iapmeshv1.Warning) string {
	var selectors []string
	for _, n := range a.view.Keyring.NodesIn(w.Subject) {
		if n.HasRole(keyring.RoleProxy) && !n.Addresses.DialOut && !n.State.Final() {
			selectors = append(selectors, n.RouteSelector)
		}
	}
	slices.Sort(selectors)
	switch {
	case len(selectors) == 0:
		return ""
	case selectors[0] == "":
		return a.selectedBy("")
	}
	return a.selectedBy(strings.Join(slices.Compact(selectors), ","))
}

// ofHosts takes the host that is the subject, and those that the text names beside it.
func (a *affected) ofHosts(w *iapmeshv1.Warning) string {
	between := func(c rune) bool { return strings.ContainsRune(" ,:", c) }
	hosts := strings.FieldsFunc(w.Subject+" "+w.Text, between)
	signIn := a.view.Config.Settings != nil && slices.Contains(hosts, a.view.Config.Settings.SignInHost)
	return a.routes(func(r *resource.Route) bool {
		return signIn && len(r.IdentityProviders) > 0 ||
			slices.ContainsFunc(r.Hosts, func(host string) bool { return slices.Contains(hosts, host) })
	})
}

func (a *affected) ofProvider(w *iapmeshv1.Warning) string {
	return a.routes(func(r *resource.Route) bool { return slices.Contains(r.IdentityProviders, w.Subject) })
}
