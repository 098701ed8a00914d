package doctor

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// How long before expiry a key or node certificate becomes a finding.
const (
	keyNotice             = 7 * 24 * time.Hour
	nodeCertificateNotice = 6 * time.Hour // nodes renew their certificates 8 hours before expiry
)

// checkState runs the checks that need only the replicated state. It skips the untried nodes.
func checkState(v *state.View, untried map[string]bool, now time.Time) []*iapmeshv1.Check {
	return slices.Concat(checkParts(v), checkKeys(v, untried, now), checkProfiles(v, now))
}

// checkParts reports what the mesh lacks in order to serve users, such as proxies, routes or an aggregator.
func checkParts(v *state.View) (out []*iapmeshv1.Check) {
	nodes, mesh := v.Keyring.TrustedNodes(), health.About(diag.CheckRouteServed, "the mesh")
	if !slices.ContainsFunc(nodes, func(n *keyring.Node) bool { return n.HasRole(keyring.RoleAggregator) }) {
		out = append(out, health.AreaAggregators.Finding(health.About(diag.CheckAggregator, "the mesh"),
			"it has no aggregator, so the audit log cannot be read. When a node's log is full, its users get 503",
			"grant a node the aggregator role"))
	}

	if !slices.ContainsFunc(nodes, func(n *keyring.Node) bool { return n.HasRole(keyring.RoleProxy) }) {
		return append(out, health.AreaNodes.Finding(mesh, "it has no proxy, so it cannot serve users",
			"join a node with the proxy role"))
	}

	if len(v.Config.Routes) == 0 {
		out = append(out, health.AreaUpstreams.Finding(mesh, "it has no routes, so there are no "+
			"applications to access",
			"add a Route to mesh.yaml, and run iapmesh apply"))
	}

	for _, r := range v.Config.Routes {
		route := health.About(diag.CheckRouteServed, "route "+r.Name, diag.Route.Ref(r.Name))
		if !slices.ContainsFunc(nodes, func(n *keyring.Node) bool { return v.Selects(n, r) }) {
			out = append(out, health.AreaUpstreams.Finding(route, "no proxy serves it",
				"change its labels, or join a proxy whose route selector covers it"))
		} else if viaIngress(r) {
			out = append(out, health.AreaUpstreams.NotChecked(route,
				"it has no upstreams, because an ingress forwards its requests", "open it in a browser"))
		}
	}
	return out
}

func checkKeys(v *state.View, untried map[string]bool, now time.Time) (out []*iapmeshv1.Check) {
	const area = health.AreaKeys
	warned := map[string]bool{}
	for _, w := range health.JoinKeyWarnings(v.Keyring, now) {
		warned[w.Subject] = true
		key := health.About(warn.DefaultCode(w.Kind), "key "+v.Keyring.Keys[w.Subject].Name,
			diag.Key.Ref(w.Subject))
		out = append(out, area.Finding(key, w.Text, compat.VerbFirst(w.Command)))
	}

	for _, k := range v.Keyring.Keys {
		left, life := k.ExpiresAt.Sub(now), k.ExpiresAt.Sub(k.NotBefore)
		if warned[k.ID] || k.State != keyring.KeyActive || left <= 0 || k.MaxUses > 0 && k.Uses >= k.MaxUses {
			continue
		}
		key := health.About(diag.CheckKeyExpiry, "key "+k.Name, diag.Key.Ref(k.ID))
		// A key that is valid for only a few days is meant to expire, so it is not a finding.
		if life > keyNotice && left < min(keyNotice, life/4) {
			out = append(out, area.Finding(key, "it expires at "+phrase.Time(k.ExpiresAt),
				"if it is still needed: iapmesh rotate key "+k.Name+". Otherwise revoke it"))
		} else {
			out = append(out, area.OK(key, "it is valid until %s", phrase.Time(k.ExpiresAt)))
		}
	}

	for _, n := range v.Keyring.TrustedNodes() {
		if untried[n.ID] {
			continue
		}
		object := health.About(diag.CheckNodeCertificate, "certificate of node "+n.Name, diag.Node.Ref(n.ID))
		if n.CertExpiresAt.Sub(now) < nodeCertificateNotice {
			out = append(out, area.Finding(object, "the node has not renewed it, and it is valid only until "+
				phrase.Time(n.CertExpiresAt), "start the node, and check that it can reach the leader"))
		} else {
			out = append(out, area.OK(object, "it is valid until %s", phrase.Time(n.CertExpiresAt)))
		}
	}
	return out
}

func checkProfiles(v *state.View, now time.Time) (out []*iapmeshv1.Check) {
	for _, a := range v.Keyring.Admins {
		if a.RevokedAt.IsZero() && a.ExpiresAt.After(now) {
			out = append(out, health.CheckProfile(a.Name, a.ExpiresAt, now))
		}
	}
	return out
}
