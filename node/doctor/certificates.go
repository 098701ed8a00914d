package doctor

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Check verifies the name, chain and expiry of each certificate. If roots is nil, the system roots are used.
func (h *Hosts) Check(v *state.View, now time.Time, roots *x509.CertPool) (out []*iapmeshv1.Check) {
	const area = health.AreaCertificates
	for _, s := range h.shown(v) {
		object := aboutHosts(diag.CheckHostCertificate, s.hosts...)
		var c *iapmeshv1.Check
		text, expires := s.problem(now)
		switch {
		case expires:
			c = area.Finding(object, text, warn.AdviceFor(iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_EXPIRES).Do)
		case text != "":
			c = area.Finding(object, text, warn.AdviceFor(iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_MISSING).Do)
		default:
			object = aboutHosts(diag.CheckCertificateChain, s.hosts...)
			c = s.checkChain(object, now, s.trustedRoots(v, roots))
		}

		if behindProxy(v) && (!s.covers || c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK ||
			text == "" && s.selfSigned()) {
			c = area.NotChecked(object, c.Cause+". With trusted_proxies, users may see a load balancer's "+
				"certificate instead",
				"open the host in a browser")
		}
		out = append(out, c)
	}

	_, partly := h.withSingleNames(v)
	for _, host := range partly {
		out = append(out, area.NotChecked(aboutHosts(diag.CheckHostCertificate, host),
			"only individual subdomains have certificates",
			"if users access other subdomains, add certificates for them, or a wildcard certificate"))
	}

	_, others := h.consoleHosts(v)
	for _, host := range others {
		out = append(out, area.NotChecked(aboutHosts(diag.CheckHostCertificate, host),
			"this console has no certificate for it, but it may be the name of another control node",
			"if the name points to this node, add a certificate for it"))
	}

	served := h.userHosts(v, false)
	if others := slices.DeleteFunc(h.userHosts(v, true), func(host string) bool {
		_, found := slices.BinarySearch(served, host)
		return found
	}); len(others) > 0 {
		out = append(out, area.NotChecked(aboutHosts(diag.CheckHostCertificate, others...),
			"an ingress serves the certificate for "+health.Some(others), "open the host in a browser"))
	}
	return out
}

// checkConsoleCertificates reports the certificates with which a proxy could impersonate the console. They
// are not findings, because the mesh still works and its administrators may have accepted the risk.
func (h *Hosts) checkConsoleCertificates(v *state.View, self *keyring.Node) (out []*iapmeshv1.Check) {
	if h.Proxy == nil || v.Config.Settings == nil || self.HasRole(keyring.RoleControl) {
		return nil
	}

	for _, host := range v.Config.Settings.Console.Hosts {
		if !covers(h.Proxy, host) {
			continue
		}

		_, file := h.Proxy.Shown(host)
		cause := fmt.Sprintf("this proxy is not a control node, but holds a certificate (%s) that covers the "+
			"console's host %s. If the proxy is compromised, it could impersonate the console",
			cmp.Or(file, "ACME"), host)
		out = append(out, health.AreaCertificates.NotChecked(aboutNode(diag.FindingNotice, self), cause,
			"move the console to a host that the certificate does not cover, or replace and revoke the "+
				"certificate: docs/console.md"))
	}
	return out
}

func (s *shown) selfSigned() bool {
	c := s.certificate
	return len(c.Certificate) == 1 && bytes.Equal(c.Leaf.RawIssuer, c.Leaf.RawSubject)
}

// trustedRoots returns the roots against which to verify the certificate. "iapmesh dev" creates its own CA,
// which nodes have no reason to trust. So in a development mesh, a CA that is limited to localhost counts as
// trusted.
func (s *shown) trustedRoots(v *state.View, roots *x509.CertPool) *x509.CertPool {
	if v.Keyring.Mesh.TrustDomain != health.DevTrustDomain {
		return roots
	}

	chain := s.certificate.Certificate
	root, err := x509.ParseCertificate(chain[len(chain)-1])
	if err != nil || !root.IsCA || !slices.Equal(root.PermittedDNSDomains, []string{"localhost"}) {
		return roots
	}

	own := x509.NewCertPool()
	own.AddCert(root)
	return own
}

func (s *shown) checkChain(object health.Topic, now time.Time, roots *x509.CertPool) *iapmeshv1.Check {
	const area, complete = health.AreaCertificates, "put the certificate in the file or secret, followed by " +
		"its CA's current intermediate certificates"

	leaf := s.certificate.Leaf
	last, options := leaf, x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool(), CurrentTime: now}
	for _, der := range s.certificate.Certificate[1:] {
		var err error
		if last, err = x509.ParseCertificate(der); err != nil {
			return area.Finding(object, s.name()+" has a malformed chain: "+err.Error(), complete)
		}
		options.Intermediates.AddCert(last)
	}

	if chains, err := leaf.Verify(options); err == nil {
		var until time.Time // the expiry of the longest-lived chain
		for _, chain := range chains {
			first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
			if first.NotAfter.After(until) {
				until = first.NotAfter
			}
		}
		if until.Before(leaf.NotAfter) && until.Sub(now) < certificateNotice {
			return area.Finding(object, "a CA in the chain of "+s.name()+" expires at "+phrase.Time(until), complete)
		}
		return area.OK(object, "%s matches the hostname, has a trusted chain, and is valid until %s", s.name(),
			phrase.Time(until))
	}

	// Browsers may trust a CA that this machine does not know, so verify the rest of the chain on its own.
	options.Roots = x509.NewCertPool()
	options.Roots.AddCert(last)
	_, err := leaf.Verify(options)
	switch {
	case err != nil:
		return area.Finding(object, s.name()+" is not valid: "+err.Error(), complete)
	case s.selfSigned():
		return area.Finding(object, s.name()+" is self-signed, so browsers show a warning",
			"get a certificate from a CA. If your users trust this one, add it to the node's system trust store")
	case last == leaf && len(leaf.IssuingCertificateURL) > 0:
		return area.Finding(object, s.name()+" lacks the certificate of its CA "+leaf.Issuer.String(),
			complete+". If that is your own root CA, add it to the node's system trust store")
	}
	return area.NotChecked(object, s.name()+" matches the hostname and has not expired, but the node does "+
		"not trust its CA "+last.Issuer.String(), "if this is your own root CA, add it to the node's system trust "+
		"store. Otherwise "+complete)
}
