package idpclient

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	area      = health.AreaProviders
	trySignIn = health.SignInRemedy
)

// Diagnose checks, without a user, that a provider responds, knows the redirect URI, and accepts the client
// secret. hosts is the same as for Check, and must not be empty. Unlike Check, Diagnose also reports what it
// could not verify, and contacts only the host named in the configuration. A finding that breaks all sign-ins
// appears in Failures.
func (c *Client) Diagnose(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider, hosts []string,
) []*iapmeshv1.Check {
	checks, v := c.diagnose(ctx, view, spec, hosts)
	c.recordDiagnosis(ctx, view, spec.Name, hosts, v)
	return checks
}

func (c *Client) diagnose(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider, hosts []string,
) ([]*iapmeshv1.Check, verdict) {
	name := about(diag.CheckProvider, "identity provider ", spec.Name)
	p, err := discover(ctx, spec, SpecDigest(spec), newProviders(c.now))
	if err != nil {
		const why = "the provider cannot be used"
		out := []*iapmeshv1.Check{
			area.Finding(name, errorText(err),
				"check its address in mesh.yaml, and that the node can reach it and trusts its certificate"),
			area.NotChecked(aboutRedirect(spec.Name), why, "fix that first")}
		if spec.OIDC.ClientSecret.Secret != "" {
			out = append(out, area.NotChecked(aboutSecret(spec.Name), why, "fix that first"))
		}
		if c.providers.cached(spec) != nil { // sign-ins continue with the cached discovery result
			return out, verdict{unknown: true}
		}
		return out, verdict{err: errors.New(out[0].Cause), transient: true}
	}
	defer p.HTTP.CloseIdleConnections()

	if p.SAML != nil {
		var v verdict
		if p.SAML.Expired(c.now()) {
			v.noteFailure(errors.New("its metadata has expired"), false)
		}
		return diagnoseSAML(spec, p, c.now()), v
	}

	d := &diagnosis{Client: c, p: p, back: "https://" + hosts[0] + PathCallback}
	if p.doc != nil { // GitHub has no discovery document, so the redirect check tests its availability instead.
		d.document(ctx, spec)
	}
	d.redirect(ctx, hosts)
	d.secret(ctx, view)
	d.groupsScope(view)
	return d.checks, d.verdict
}

func about(code, label, provider string) health.Topic {
	return health.About(code, label+provider, diag.IdentityProvider.Ref(provider))
}

func aboutRedirect(p string) health.Topic {
	return about(diag.CheckRedirectURI, "redirect address at ", p)
}
func aboutSecret(p string) health.Topic { return about(diag.CheckClientSecret, "client secret at ", p) }

// errorText returns an error's message without the request URL, and with "timed out" in place of a context
// deadline error.
func errorText(err error) string {
	return strings.ReplaceAll(fetch.WithoutAddress(err).Error(), context.DeadlineExceeded.Error(),
		"timed out")
}

func diagnoseSAML(spec *resource.IdentityProvider, p *Provider, now time.Time) []*iapmeshv1.Check {
	const notice, replace = 14 * 24 * time.Hour, "replace saml.metadata, or set saml.metadata_url"
	name := about(diag.CheckProvider, "identity provider ", spec.Name)
	var first *iapmeshv1.Check
	switch until := p.SAML.ValidUntil(); {
	case p.SAML.Expired(now):
		first = area.Finding(name, "its metadata has expired", "get new metadata from the provider")
	case spec.SAML.MetadataURL != "":
		first = area.OK(name, "its metadata can be fetched and read")
	case !until.IsZero() && until.Sub(now) < notice:
		first = area.Finding(name, "its metadata expires on "+until.UTC().Format(time.DateOnly), replace)
	default:
		first = area.NotChecked(name, "its metadata is in the configuration, so nodes never contact it", trySignIn)
	}
	return []*iapmeshv1.Check{first, area.NotChecked(aboutRedirect(spec.Name),
		"only a real sign-in shows whether the mesh is registered with a SAML provider", trySignIn)}
}

// diagnosis holds the state of one Diagnose run for an OAuth provider.
type diagnosis struct {
	*Client
	p       *Provider
	back    string // the redirect URI
	checks  []*iapmeshv1.Check
	verdict verdict
}

func (d *diagnosis) add(c *iapmeshv1.Check) { d.checks = append(d.checks, c) }

// addPermanent adds a finding that breaks all sign-ins until an administrator fixes it.
func (d *diagnosis) addPermanent(object health.Topic, cause, remedy string) {
	d.add(area.Finding(object, cause, remedy))
	d.verdict.noteFailure(errors.New(cause), false)
}

// addTransient adds a finding that breaks all sign-ins now, but may resolve itself.
func (d *diagnosis) addTransient(object health.Topic, cause, remedy string) {
	d.add(area.Finding(object, cause, remedy))
	d.verdict.noteFailure(errors.New(cause), true)
}

// external reports whether an endpoint is on a host that the configuration does not name. If so, it records
// the object as not checked.
func (d *diagnosis) external(object health.Topic, endpoint string) bool {
	at, issuer := fetch.HTTPS(endpoint), fetch.HTTPS(d.p.OIDC.Issuer)
	if at == nil || issuer == nil {
		d.add(area.NotChecked(object, "its endpoint is not an https URL", trySignIn))
		return true
	}
	host, port := strings.ToLower(at.Hostname()), cmp.Or(at.Port(), "443")
	if host == strings.ToLower(issuer.Hostname()) && port == cmp.Or(issuer.Port(), "443") ||
		d.p.product == resource.Google && port == "443" &&
			(host == "oauth2.googleapis.com" || host == "www.googleapis.com") {
		return false
	}
	d.add(area.NotChecked(object, "its endpoint is at "+at.Host+", which is not in the configuration",
		trySignIn))
	return true
}

func (d *diagnosis) document(ctx context.Context, spec *resource.IdentityProvider) {
	name := about(diag.CheckProvider, "identity provider ", spec.Name)
	for _, w := range d.p.checkDocument(spec) {
		d.add(area.Finding(name, w, "change this at the provider, or in mesh.yaml"))
	}
	if len(d.checks) > 0 || d.external(about(diag.CheckProvider, "signing keys of ", spec.Name), d.p.doc.JWKS) {
		return
	}
	if err := d.p.Keys.Fetch(ctx); err != nil {
		d.add(area.Finding(name, "its signing keys: "+errorText(err),
			"check that the provider has a signing key, and that the node can reach its jwks_uri"))
		if known := d.providers.cached(spec); known == nil || known.Keys.Known() == nil {
			d.verdict.noteFailure(errors.New("its signing keys: "+errorText(err)), true)
		}
		return
	}
	d.add(area.OK(name, "its discovery document and its signing keys can be fetched"))
}

// redirect tries each host's redirect URI until it finds one that the provider does not reject.
func (d *diagnosis) redirect(ctx context.Context, hosts []string) {
	object := aboutRedirect(d.p.Name)
	if d.external(object, d.p.endpoint.AuthURL) {
		return
	}

	proved := true
	for _, host := range hosts {
		redirectURI := "https://" + host + PathCallback
		a, err := d.p.Online().askSignInPage(ctx, redirectURI)
		if err != nil {
			d.add(area.Finding(object, "its sign-in page is not responding: "+errorText(err),
				"check that the provider is running and that the node can reach it"))
			return
		}
		if a.refused {
			proved = proved && a.status != http.StatusForbidden // a firewall may block the node but not browsers
			continue
		}

		d.back = redirectURI
		switch why := d.p.signInFault(a.code); {
		case a.status >= http.StatusInternalServerError || a.status == http.StatusNotFound:
			d.addTransient(object, fmt.Sprintf("its sign-in page returns %d", a.status), "check the provider")
		case why != "":
			d.addPermanent(object, why, "change the client at the provider, or oidc in mesh.yaml")
		case a.returns && host != hosts[0]:
			d.add(area.NotChecked(object, "the provider accepts the redirect URI "+redirectURI+", but not with "+
				"the node's port",
				"if users access "+hosts[0]+", register https://"+hosts[0]+PathCallback+" with the provider"))
		case a.returns:
			d.add(area.OK(object, "the provider accepts the redirect URI %s", redirectURI))
		default:
			d.add(area.NotChecked(object, "only a real sign-in shows whether the provider accepts "+redirectURI,
				trySignIn))
		}
		d.clock(a.date)
		return
	}

	cause := "the provider rejects the redirect URI " + d.back
	d.add(area.Finding(object, cause,
		"register this redirect URI with the provider, and check oidc.client_id"))
	if proved {
		d.verdict.noteFailure(errors.New(cause), false)
	}
}

// clock compares the node's clock with the time in a provider's response. This detects a mesh in which all
// clocks are equally wrong.
func (d *diagnosis) clock(theirs time.Time) {
	object := about(diag.CheckClock, "clock of ", d.p.Name)
	switch offset := d.now().Sub(theirs).Abs(); {
	case theirs.IsZero():
		d.add(health.AreaClocks.NotChecked(object, "the provider's response has no Date header", "compare the "+
			"clocks manually"))
	case offset > keyring.Skew:
		d.add(health.AreaClocks.Finding(object, fmt.Sprintf("it differs from the node's clock by %s, so ID "+
			"tokens may be rejected", offset.Round(10*time.Second)), "fix NTP on the node or at the provider"))
	default:
		d.add(health.AreaClocks.OK(object, "it differs from the node's clock by less than a minute"))
	}
}

// secret tests the client secret by redeeming an invalid code. If the provider rejects the code rather than
// the client, the secret is correct. This conclusion is valid only for providers that check the client first.
func (d *diagnosis) secret(ctx context.Context, view *state.View) {
	object, stored := aboutSecret(d.p.Name), d.p.OIDC.ClientSecret.Secret
	store := "copy the client secret from the provider, and store it: " + phrase.SetSecret(stored)
	secret, err := d.OpenSecret(view, d.p.OIDC.ClientSecret)
	if err != nil {
		d.add(area.Finding(object, "the node cannot read the secret "+err.Error(), store))
		return
	}

	if d.external(object, d.p.endpoint.TokenURL) {
		return
	}

	for _, g := range d.p.invalidGrants(d.back) {
		_, err = d.p.tokens(ctx, secret, g)
		switch e, answered := errors.AsType[*tokenError](err); {
		case answered && e.wrongClient() && stored == "":
			d.addPermanent(object, d.p.warningOf(err).Error(), "check oidc.client_id, and set oidc.client_secret")
		case answered && e.wrongClient():
			d.addPermanent(object, d.p.warningOf(err).Error(), "check oidc.client_id. Then "+store)
		case notByVisitor(err):
			d.addTransient(object, errorText(d.p.warningOf(err)),
				"check that the provider is running and that the node can reach it")
		case stored == "": // a public client
		case answered && e.refuses() && e.status != http.StatusUnauthorized && d.checksClientFirst(ctx, g):
			d.add(area.OK(object, "the provider accepts the secret %s and rejects an incorrect one", stored))
		default:
			continue
		}
		return
	}
	d.add(area.NotChecked(object, "only a real sign-in shows whether the secret "+stored+
		" is correct", trySignIn))
}

// checksClientFirst reports whether the provider rejects a wrong secret before it validates the grant. The
// result is cached, because providers may lock out a client that sends many wrong secrets.
func (d *diagnosis) checksClientFirst(ctx context.Context, g grant) bool {
	inBody := d.p.secretInBody.Load()
	key := fmt.Sprint(d.p.Digest, d.p.endpoint.TokenURL, inBody, g.verifier == "")
	if known, ok := d.clientFirst.Load(key); ok {
		return known == true
	}
	_, err := d.p.askTokens(ctx, rand.Text(), g, inBody)
	e, answered := errors.AsType[*tokenError](err)
	if !answered || e.transient() {
		return false
	}
	d.clientFirst.Store(key, e.wrongClient())
	return e.wrongClient()
}
