package proxy

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// On some routes, the mesh logs in to the server with its own credential instead of the user's. This file
// supplies the probes of those logins (node/proxy/gateway/probe) with routes, connections, secrets and
// audit records.

// probeOf returns the login probe for a route's protocol, or nil if the mesh does not log in on that route.
// TestEveryProtocolHasLoginProbe fails if a protocol has no probe.
func (p *Proxy) probeOf(r *resource.Route) probe.Func {
	if check := kindOf(r).probe; check != nil {
		return func(ctx context.Context, t *probe.Trial) error { return check(p, ctx, t) }
	}
	return p.gatewayProbe(r)
}

func (p *Proxy) newLogins() *probe.Monitor {
	var seen *state.View // needs no lock: the Monitor calls Changed from a single goroutine
	return probe.NewMonitor(probe.Config{Find: p.findLogin, Now: p.cfg.Now, Changed: func() bool {
		was := seen
		seen = p.cfg.Views.Load()
		return was != seen
	}})
}

// upstreamName returns the upstream.Upstream.Name that corresponds to a URL in a route.
func upstreamName(url string) string { return strings.TrimSuffix(url, "/") }

// findLogin implements probe.Config.Find.
func (p *Proxy) findLogin(l probe.Login) *probe.Target {
	view := p.cfg.Views.Load()
	plan := p.planFor(view)
	rp := plan.named(l.Route)
	if rp == nil || p.probeOf(rp.route) == nil || !view.Selects(view.Keyring.Nodes[p.cfg.Node], rp.route) {
		return nil
	}
	if rp.fleet != nil && l == fleetLogin(rp.route) {
		return p.findFleetLogin(view, rp)
	}
	if l.Server != "" {
		return p.findServerLogin(view, rp, l)
	}

	named := p.upstreamNamed(rp.route, l.Upstream)
	member := slices.IndexFunc(rp.members, func(m upstream.Member) bool {
		return m.URL == named.URL && m.Region == named.Region
	})
	u := rp.upstreamNamed(l.Upstream)
	if member < 0 || u == nil || !slices.Contains(accountsOf(rp.route), l.Account) {
		return nil
	}
	server, config := u.At(l.Address), rp.members[member].Config
	if server == nil {
		return nil
	}

	config.Address = l.Address
	t := p.loginTarget(view, rp, named, l.Account, checkedHost(rp.route.Hosts))
	t.Trial.Dial = server.Dial
	t.Trial.Send = func(r *http.Request, limit int64) (*probe.Response, error) {
		return p.sendProbe(view, rp, config, r, limit)
	}
	if !named.Plaintext {
		t.Trial.TLS = server.StartTLS()
	}
	return t
}

// upstreamNamed returns the upstream with the given name, or nil if this proxy does not connect to it.
func (rp *routePlan) upstreamNamed(name string) *upstream.Upstream {
	for _, u := range rp.upstreams.Fixed() {
		if u.Name == name {
			return u
		}
	}
	return nil
}

// loginTarget returns the probe target for a login. The caller must add a way to connect. The host is used in
// the audit record.
func (p *Proxy) loginTarget(
	view *state.View, rp *routePlan, at resource.Upstream, account, host string,
) *probe.Target {
	route := rp.route
	return &probe.Target{
		Probe: p.probeOf(route),
		Terms: probe.Terms{Route: rp.digest(), Credential: p.credentialOf(view, route, at, account),
			Proxies: proxiesOf(view, route, at)},
		Trial: probe.Trial{Route: route, Upstream: at, Account: account,
			Secret: func(name string) (string, error) {
				value, err := p.regionSecret(name)
				return value, secretFailure(err, p.setSecret(view, route, name))
			},
			SetSecret: func(name string) string { return p.setSecret(view, route, name) }},
		Record: func(ctx context.Context, caller string) (string, func(error), error) {
			r := &gate.Request{ID: newID(), View: view, Route: route, Host: host, Upstream: upstreamName(at.URL),
				Op: policy.Operation{Account: account}}
			end, err := p.gate.RecordCheck(ctx, r, caller)
			return r.ID, end, err
		},
	}
}

// routeDigest returns the hash of r that is used as probe.Terms.Route.
func routeDigest(r *resource.Route) [32]byte {
	text, _ := json.Marshal(r) // cannot fail: r was decoded from JSON
	return sha256.Sum256(text)
}

// accountsOf returns the accounts of r, excluding personal accounts. For a protocol without accounts, it
// returns a single empty name.
func accountsOf(r *resource.Route) []string {
	if accounts := r.Accounts(); r.Operations().Accounts {
		return accounts
	}
	return []string{""}
}

// proxiesOf returns the number of proxies that log in to an upstream.
func proxiesOf(view *state.View, r *resource.Route, u resource.Upstream) (count int) {
	nodes := view.Keyring.ProxiesIn(u.Region)
	if u.Region == "" {
		nodes = view.Keyring.TrustedNodes()
	}
	for _, n := range nodes {
		if view.Selects(n, r) {
			count++
		}
	}
	return count
}

// credentialOf returns the hash that is used as probe.Terms.Credential. It hashes the plaintext of the
// secrets, because the leader re-encrypts them whenever a node leaves.
func (p *Proxy) credentialOf(
	view *state.View, r *resource.Route, u resource.Upstream, account string,
) [32]byte {
	names := append(slices.Sorted(maps.Values(r.SecretHeaders)), u.ClientCertificate.Secret)
	if password, ok := r.AccountSecrets()[account]; ok {
		names = append(names, password)
	}

	var all []byte
	for _, name := range names {
		group := view.Keyring.GroupOfUserSecret(p.cfg.Node, name)
		value, _ := p.cfg.Secrets.Open(view.Keyring, group, keyring.UserSecret(name)) // empty if missing
		all = fmt.Appendf(all, "%q %q\n", group, value)
	}

	if r.SSH != nil {
		if ca, err := p.sshKeys().CA(view, r); err == nil {
			all = append(all, ca.PublicKey().Marshal()...)
		}
	}
	return sha256.Sum256(all)
}

// secretFailure converts an error from reading a secret into a probe failure. It returns nil if err is nil.
func secretFailure(err error, command string) error {
	if err == nil {
		return nil
	}
	return &probe.Failure{Cause: err.Error(), NoSecret: true,
		Remedy: "correct the name in the route, or store the secret: " + command}
}

// setSecret returns the CLI command that stores a route's secret where this proxy looks for it. If the secret
// is not set yet, the command limits it to this proxy's region and route selector.
func (p *Proxy) setSecret(view *state.View, r *resource.Route, name string) string {
	self := view.Keyring.Nodes[p.cfg.Node]
	if self == nil {
		self = &keyring.Node{Region: p.cfg.Region}
	}
	inUse := view.Keyring.GroupOfUserSecret(p.cfg.Node, name)
	if inUse == keyring.GroupProxies && view.Keyring.Secrets[inUse+"/"+keyring.UserSecret(name)] != nil &&
		r.AccountSecrets() == nil && !self.Private {
		return phrase.SetSecret(name)
	}
	return phrase.SetSecret(name + keyring.RegionFlags(self.Region, self.RouteSelector))
}

// sendProbe implements probe.Trial.Send.
func (p *Proxy) sendProbe(
	view *state.View, rp *routePlan, to upstream.Config, r *http.Request, limit int64,
) (*probe.Response, error) {
	var commands []string
	for _, s := range rp.secrets {
		command := p.setSecret(view, rp.route, s.secret)
		if _, err := s.open(p, view.Keyring); err != nil {
			return nil, secretFailure(err, command)
		}
		commands = append(commands, command)
	}

	r.Header.Set("User-Agent", "iapmesh login check")
	if err := p.prepareCheck(rp.route.Name, r); err != nil {
		return nil, err
	}

	res, err := p.upstreams.Send(to, r)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()

	body, err := io.ReadAll(io.LimitReader(res.Body, limit))
	return &probe.Response{Status: res.StatusCode, Header: res.Header, Body: body, Risk: riskOf(r.Header),
		SetSecrets: commands}, err
}

// riskOf returns the risk incurred if the server rejects a request with the headers h with a 401. A failed
// Basic login can lock the account.
func riskOf(h http.Header) probe.Risk {
	if scheme, _, _ := strings.Cut(h.Get("Authorization"), " "); strings.EqualFold(scheme, "Basic") {
		return probe.LocksAccount
	}
	return probe.Harmless
}

// checkLogins implements Target.LogIn. server is empty unless the route is a fleet.
func (p *Proxy) checkLogins(
	rp *routePlan, url, server string,
) func(context.Context, string, time.Duration) map[string]error {
	r, name := rp.route, upstreamName(url)
	return func(ctx context.Context, caller string, limit time.Duration) map[string]error {
		addresses := []string{""}
		if u := rp.upstreamNamed(name); u != nil {
			lookup, cancel := context.WithTimeout(ctx, limit)
			defer cancel()
			addresses = u.Addresses(lookup)
		}

		results := map[string]error{}
		if len(accountsOf(r)) == 0 {
			results[policy.OwnAccount] = &probe.Unproved{Cause: "the route has only personal accounts",
				Remedy: "log in with your own account"}
		}
		for _, account := range accountsOf(r) {
			var err error // the first probe.Failure, or else the first other error
			for _, address := range addresses {
				l := probe.Login{Route: r.Name, Upstream: name, Account: account, Address: address, Server: server}
				result := p.logins.Check(ctx, l, caller, limit)
				if errors.As(result, new(*probe.Failure)) {
					err = result
					// Stop at the first failure. The addresses may lead to the same server, which counts every failed
					// login.
					break
				}
				err = cmp.Or(err, result)
			}

			results[account] = err
			f, _ := errors.AsType[*probe.Failure](err)
			if f != nil && f.AllAccounts || f == nil && err != nil && !errors.As(err, new(*probe.Unproved)) {
				break
			}
		}
		return results
	}
}

// LoginWarnings returns one warning for each route whose server this node cannot log in to. The warning gives
// the cause of the route's first failing login, and lists the others.
func (p *Proxy) LoginWarnings() []*iapmeshv1.Warning { return loginWarnings(p.failingLogins()) }

// failingLogins returns the unhealthy logins, sorted by route.
func (p *Proxy) failingLogins() []probe.Failing {
	failing, n := p.logins.Failing(), p.plan.Load()
	if n == nil {
		return failing
	}

	for _, rp := range n.fleets {
		l, f := fleetLogin(rp.route), rp.fleet.personalFailure(p.cfg.Now())
		listed := slices.ContainsFunc(failing, func(other probe.Failing) bool { return other.Login == l })
		if f.Err != nil && !listed {
			failing = append(failing, probe.Failing{Login: l, Cause: f.Err.Error(), Since: f.Since})
		}
	}
	slices.SortStableFunc(failing, func(a, b probe.Failing) int { return strings.Compare(a.Route, b.Route) })
	return failing
}

func loginWarnings(failing []probe.Failing) (out []*iapmeshv1.Warning) {
	for len(failing) > 0 {
		first := failing[0]
		upstreams := []string{first.Upstream}
		var others []string
		for failing = failing[1:]; len(failing) > 0 && failing[0].Route == first.Route; failing = failing[1:] {
			others = append(others, loginBeside(first.Login, failing[0].Login))
			upstreams = append(upstreams, failing[0].Upstream)
		}

		where := fmt.Sprintf("upstream %s of route %s", first.Upstream, first.Route)
		if len(others) > 0 {
			where += " (nor " + health.Some(others) + ")"
		}
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM_LOGIN,
			Subject: first.Route, Since: timestamppb.New(first.Since),
			Objects: diag.Upstream.Refs(slices.Compact(upstreams)...),
			Text:    "the mesh cannot log in to " + where + ": " + first.Cause})
	}
	return out
}

// loginBeside describes how other differs from first, which is a login on the same route.
func loginBeside(first, other probe.Login) string {
	var words []string
	if other.Account != first.Account {
		words = append(words, "as "+other.Account)
	}
	if other.Upstream != first.Upstream || other.Address != first.Address {
		words = append(words, "at "+cmp.Or(other.Address, other.Upstream))
	}
	return strings.Join(words, " ")
}

// login returns the probe.Login that identifies this exchange's login to account.
func (x *exchange) login(account string) probe.Login {
	return probe.Login{Route: x.req.Route.Name, Upstream: x.upstream.Name, Account: account,
		Address: x.upstream.Config().Address}
}

var (
	errLoginRefused = errors.New("the server answered 401 to the route's credential")

	loginRefused = answer{status: http.StatusBadGateway, code: "upstream_login",
		title: "The server has refused the mesh",
		text: "Your sign-in is valid, but the server does not accept the mesh's own credential for this " +
			"request. Contact an administrator."}
)

// checkLogin hides a server's 401 from the user if the server never received the user's credential. Otherwise
// the client would sign in again and repeat the request. It also reports the failure to the Monitor.
func (x *exchange) checkLogin(res *http.Response) error {
	// Another node has already hidden the server's 401, so a 401 from that node is its own.
	if res.StatusCode != http.StatusUnauthorized || x.route.kind.unauthorized || x.upstream.IsNode() {
		return nil
	}

	x.p.logins.Failed(x.login(""), "", riskOf(res.Request.Header))
	return errLoginRefused
}
