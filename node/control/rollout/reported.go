package rollout

import (
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/expiry"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// reportable is a kind of warning that nodes find by themselves.
type reportable struct {
	// about reports whether the node may warn of this subject now.
	about   func(v *state.View, by *keyring.Node, subject string) bool
	command string // may be empty
}

func aboutItself(_ *state.View, by *keyring.Node, subject string) bool { return subject == by.ID }

func aboutRoute(v *state.View, _ *keyring.Node, subject string) bool {
	return v.Config.Route(subject) != nil
}

func aboutRulesOfRoute(v *state.View, by *keyring.Node, subject string) bool {
	name, ok := strings.CutPrefix(subject, "Route/")
	return ok && aboutRoute(v, by, name)
}

func aboutProxy(v *state.View, by *keyring.Node, subject string) bool {
	n := v.Keyring.Nodes[subject]
	return by.HasRole(keyring.RoleControl) && n != nil && n.Trusted() && n.HasRole(keyring.RoleProxy)
}

// aboutOwnCertificate accepts the node itself, for its files, and a secret that the node may hold.
func aboutOwnCertificate(v *state.View, by *keyring.Node, subject string) bool {
	name, isSecret := strings.CutPrefix(subject, expiry.SecretPrefix)
	if !isSecret {
		return aboutItself(v, by, subject)
	}
	return v.Keyring.Secrets[v.Keyring.GroupOfUserSecret(by.ID, name)+"/"+keyring.UserSecret(name)] != nil
}

var reportables = map[iapmeshv1.WarningKind]reportable{ // never written
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT:    {about: aboutItself},
	iapmeshv1.WarningKind_WARNING_KIND_ROUTE:    {about: aboutRoute},
	iapmeshv1.WarningKind_WARNING_KIND_RULE:     {about: aboutRulesOfRoute},
	iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM: {about: aboutRoute, command: "iapmesh doctor"},

	iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM_LOGIN: {about: aboutRoute, command: "iapmesh doctor"},

	iapmeshv1.WarningKind_WARNING_KIND_USER_PORT: {about: aboutProxy, command: "iapmesh doctor"},

	iapmeshv1.WarningKind_WARNING_KIND_DISK: {about: aboutItself},

	iapmeshv1.WarningKind_WARNING_KIND_OUTBOX: {about: aboutItself},

	iapmeshv1.WarningKind_WARNING_KIND_CLOCK_STEP: {about: aboutItself},

	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_DAMAGE: {about: aboutItself, command: "iapmesh audit verify"},

	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_EXPIRES: {about: aboutOwnCertificate},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_FILE:    {about: aboutOwnCertificate},
	iapmeshv1.WarningKind_WARNING_KIND_RESTART:             {about: aboutItself},
}

// reportedWarnings are those in the reports of the nodes that work. Nodes that report the same kind and
// subject share one, in the words of the first.
func (t *Tracker) reportedWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	type key struct {
		kind    iapmeshv1.WarningKind
		subject string
	}
	nodes := map[key][]string{}
	for _, n := range v.Keyring.NodesByRegion() {
		if !n.Trusted() || !t.Reports.Live(n.ID) {
			continue
		}
		report, _ := t.Reports.Get(n.ID)
		for _, w := range report.GetWarnings() {
			r, known := reportables[w.Kind]
			k := key{w.Kind, w.Subject}
			seen := nodes[k]
			if !known || !r.about(v, n, w.Subject) || len(seen) > 0 && seen[len(seen)-1] == n.Name {
				continue
			}
			if len(seen) == 0 {
				out = append(out, &iapmeshv1.Warning{Kind: w.Kind, Subject: w.Subject, Text: w.Text, Since: w.Since,
					Command: r.command})
			}
			nodes[k] = append(seen, n.Name)
		}
	}
	for _, w := range out {
		w.Text = "on " + health.Some(nodes[key{w.Kind, w.Subject}]) + ", " + w.Text
	}
	return out
}

// unrecognizedWarnings has one warning for each working node that reports kinds which this leader does not
// expect from nodes. A newer node may have found a real problem, but the node may also be stolen. So only its
// text is shown: it chooses neither the kind, nor the subject, nor a command.
func (t *Tracker) unrecognizedWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for _, n := range v.Keyring.TrustedNodes() {
		report, _ := t.Reports.Get(n.ID)
		var texts []string
		for _, w := range report.GetWarnings() {
			_, expected := reportables[w.Kind]
			if !expected && w.Kind != iapmeshv1.WarningKind_WARNING_KIND_GOSSIP { // see gossipWarnings
				texts = append(texts, strconv.Quote(w.Text))
			}
		}

		if len(texts) > 0 && t.Reports.Live(n.ID) {
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_UNRECOGNIZED, Subject: n.ID,
				Text: "node " + n.Name + " reports " + health.Some(texts),
			})
		}
	}
	return out
}

func clipWarnings(report *iapmeshv1.NodeReport) {
	if len(report.GetWarnings()) > 0 {
		report.Warnings = health.ForReport(report.Warnings)
	}
}
