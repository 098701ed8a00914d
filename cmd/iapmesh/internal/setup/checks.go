package setup

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/net/publicsuffix"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
)

const checkTimeout = 10 * time.Second

// compileWith validates individual answers against the rules of mesh.yaml. It applies set to a plan with
// valid placeholder answers, and compiles the result.
func compileWith(set func(*Plan)) (*resource.Configuration, []string, error) {
	p := &Plan{Provider: OtherProvider, Issuer: "https://sso.example.invalid", Host: "app.example.invalid",
		SignInHost: "auth.example.invalid", ClientID: "iapmesh", Upstream: "http://127.0.0.1",
		Allow: "example.invalid"}
	set(p)
	return p.Compile()
}

// checkNode validates the flags that have no prompt, and checks that the node's ports are free.
func (in *Interview) checkNode(ctx context.Context) error {
	if err := in.checkConsoleListener(ctx); err != nil {
		return err
	}

	p := *in.plan
	p.Host = "app.example.invalid"
	if _, err := p.nodeConfig(); err != nil {
		return err
	}
	if d, err := spiffeid.TrustDomainFromString(p.trustDomain()); err != nil || d.Name() != p.trustDomain() {
		return fault.New(fault.Invalid, "--trust-domain %.80q: expected a lowercase domain, such as "+
			"mesh.example.com", p.TrustDomain)
	}
	in.checkPort(ctx, "--listen-proxy", p.ListenProxy)
	in.checkPort(ctx, "--listen-ops", p.ListenOps)
	in.plan.ListenHTTP = redirectAddress(ctx, p.ListenProxy, tryPort)
	return nil
}

// checkPort warns if the node cannot listen on address. It ignores an empty address.
func (in *Interview) checkPort(ctx context.Context, flag, address string) {
	if address == "" {
		return
	}

	for _, other := range in.listeners {
		if overlap(address, other) {
			in.warn(fmt.Errorf("the node cannot start with two listeners on one port: %s %s and %s", flag, address,
				other))
		}
	}
	in.listeners = append(in.listeners, address)

	// Ignore permission errors, because the service may be allowed to bind ports that this user cannot.
	if err := tryPort(ctx, address); err != nil && !errors.Is(err, syscall.EACCES) {
		in.warn(fmt.Errorf("the node cannot start until its address is free (%s): %w", flag, err))
	}
}

// overlap reports whether two listen addresses have the same port on the same interface.
func overlap(a, b string) bool {
	hostA, portA, _ := net.SplitHostPort(a)
	hostB, portB, _ := net.SplitHostPort(b)
	isWildcard := func(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }

	return portA == portB && portA != "0" && (hostA == hostB || isWildcard(hostA) || isWildcard(hostB))
}

func tryPort(ctx context.Context, address string) error {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return err
	}
	return l.Close()
}

func (in *Interview) checkHost(ctx context.Context) (string, error) {
	return in.checkName(ctx, &in.plan.Host, "")
}

func (in *Interview) checkSignInHost(ctx context.Context) (string, error) {
	return in.checkName(ctx, &in.plan.SignInHost, in.plan.Host)
}

// checkName normalizes and checks one of the mesh's host names. It also accepts a URL copied from a browser.
func (in *Interview) checkName(ctx context.Context, name *string, taken string) (string, error) {
	host := strings.TrimSuffix(strings.TrimPrefix(strings.ToLower(*name), "https://"), "/")
	*name = host
	if _, _, err := compileWith(func(q *Plan) { q.Host = host }); err != nil || net.ParseIP(host) != nil ||
		strings.Contains(host, "*") || !strings.Contains(host, ".") {
		return "", fmt.Errorf("%.80q: expected a full host name without a port, such as app.example.com", host)
	}
	if host == taken {
		return "", fmt.Errorf("%s is the application's host name: sign-in needs a separate host name", host)
	}
	if issuer, err := url.Parse(in.plan.Issuer); err == nil && issuer.Host == in.plan.withPort(host) {
		return "", fmt.Errorf("%s is the identity provider's host name: choose another", host)
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	addresses, err := in.lookupHost(ctx, host)
	if err != nil {
		return "", notYetError{fmt.Errorf("%s needs a DNS record that points to this machine: %w", host, err)}
	}
	return host + " resolves to " + strings.Join(addresses, ", "), nil
}

func (in *Interview) checkUpstream(ctx context.Context) (string, error) {
	p := in.plan
	upstream, err := shorthand.UpstreamURL(p.Upstream, "http")
	if err != nil {
		return "", err
	}

	p.Upstream = upstream
	if strings.HasPrefix(p.Upstream, "tcp:") {
		return "", errors.New("start with a web application: you can add TCP routes to mesh.yaml later")
	}
	if _, _, err := compileWith(func(q *Plan) { q.Upstream = p.Upstream }); err != nil {
		return "", err
	}
	return p.reach(ctx, p.Upstream)
}

// reach tests the connection to an upstream, and verifies its certificate if it uses https. It sends no
// request.
func (p *Plan) reach(ctx context.Context, upstream string) (string, error) {
	u, err := url.Parse(upstream)
	if err != nil {
		return "", err
	}
	if p.isOwnAddress(u) {
		return "", notYetError{fmt.Errorf("%s points to the mesh itself, which would create a forwarding loop: "+
			"use the application's own address", upstream)}
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	dial := new(net.Dialer).DialContext
	network, address := "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "80"))
	switch u.Scheme {
	case "https":
		dial, address = new(tls.Dialer).DialContext, net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "443"))
	case "unix":
		network, address = "unix", u.Path
	}

	conn, err := dial(ctx, network, address)
	if errors.As(err, new(*tls.CertificateVerificationError)) {
		return "", notYetError{fmt.Errorf("the application at %s needs upstreams[].ca or server_name in "+
			"mesh.yaml: %w", upstream, err)}
	}
	if errors.As(err, new(tls.RecordHeaderError)) {
		return "", notYetError{fmt.Errorf("the application at %s responds, but not with TLS: use http://%s, or its "+
			"HTTPS port", upstream, address)}
	}
	if err != nil {
		return "", notYetError{fmt.Errorf("the application at %s is not responding: %w", upstream, err)}
	}
	_ = conn.Close() // nothing was sent

	if network == "unix" {
		if err := ownerOf(p.DataDir).checkSocket(address); err != nil {
			return "", notYetError{err}
		}
	}
	return "the application accepts connections", nil
}

// isOwnAddress reports whether an upstream URL points to the new node's own HTTPS listener.
func (p *Plan) isOwnAddress(u *url.URL) bool {
	if u.Scheme != "https" || cmp.Or(u.Port(), "443") != p.port() {
		return false
	}

	host := strings.TrimSuffix(strings.ToLower(u.Hostname()), ".")
	listen, _, _ := net.SplitHostPort(p.ListenProxy)
	listensOnAll := listen == "" || net.ParseIP(listen).IsUnspecified()
	return slices.Contains([]string{p.Host, p.SignInHost, listen}, host) ||
		localhost.Is(host) && (listensOnAll || host == "localhost" && localhost.Is(listen))
}

const groupsScopeRejected = "the provider did not accept the groups scope: allow the groups scope for the " +
	"client, or it may not receive any groups"

func (in *Interview) checkAllow(ctx context.Context) (string, error) {
	p := in.plan
	access, err := p.access()
	if err == nil && access.Everyone { // the review refuses this too, but its advice is for mesh.yaml
		err = shorthand.CheckEveryone(p.ProviderName(), p.issuer())
	}
	if err != nil {
		return "", err
	}

	_, warnings, err := compileWith(func(q *Plan) {
		q.Provider, q.Issuer, q.Allow = p.Provider, p.Issuer, p.Allow
	})
	if err != nil {
		return "", err
	}

	if needed := len(access.Groups) > 0; in.requestGroupsScope(ctx, needed) && needed {
		warnings = append(warnings, groupsScopeRejected)
	}
	if len(warnings) > 0 {
		return "", refusedError{errors.New(strings.Join(warnings, "; "))}
	}

	// A bare name may have been meant as a user name or a domain, so say how it was read.
	if len(access.Groups) == 1 && !strings.Contains(p.Allow, "group:") {
		return "members of the group " + access.Groups[0] + " are allowed", nil
	}
	return "", nil
}

// requestGroupsScope adds the groups scope if the provider offers and accepts it, because many providers send
// no groups without it. needed indicates that the first rule already uses groups. Presets are skipped,
// because they have their own scopes.
func (in *Interview) requestGroupsScope(ctx context.Context, needed bool) (leftOut bool) {
	p := in.plan
	if p.Provider != OtherProvider || len(p.Details.Scopes) > 0 || !p.offersScope(ctx, "groups") {
		return false
	}

	// Test the scope, because a rejected scope breaks every sign-in. If the test is inconclusive because of a
	// problem that the user chose to ignore, keep the scope only if groups are needed.
	p.Details.Scopes = []string{"openid", "email", "profile", "groups"}
	if accepted, err := in.askProvider(ctx, attempt{host: p.SignInHost}); accepted || needed && err == nil {
		return false
	}

	p.Details.Scopes = nil
	return true
}

// OpenToAll reports whether the provider is known to let anyone create an account.
func (p *Plan) OpenToAll() bool { return shorthand.OpenToAll(p.issuer()) }

func (p *Plan) issuer() string { return cmp.Or(p.Issuer, p.preset().Issuer) }

func (p *Plan) offersScope(ctx context.Context, scope string) bool {
	var document struct {
		Scopes []string `json:"scopes_supported"`
	}
	at := strings.TrimSuffix(p.Issuer, "/") + "/.well-known/openid-configuration"
	return fetchJSON(ctx, p.ProviderCA, at, &document) == nil && slices.Contains(document.Scopes, scope)
}

func fetchJSON[T any](ctx context.Context, ca, at string, into *T) error {
	client, err := fetch.NewClient(ca, 0)
	if err != nil {
		return err
	}
	defer client.CloseIdleConnections()
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return fetch.JSON(ctx, client, at, into)
}

func hostOf(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	return strings.ToLower(u.Hostname())
}

func isPublicSuffix(domain string) bool {
	suffix, _ := publicsuffix.PublicSuffix(domain)
	return suffix == domain
}
