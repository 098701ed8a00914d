package proxy

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// isCritical reports whether a header controls how a request is framed, routed or authenticated. Alternative
// spellings of such a header, like Transfer_Encoding, are not forwarded.
func isCritical(folded []byte) bool {
	switch string(folded) {
	case "authorization", "connection", "content-length", "content-type", "cookie", "host", "te", "trailer",
		"transfer-encoding", "upgrade":
		return true
	}
	return false
}

// ownHeaders is the set of headers that clients may not send to a specific route, in addition to the headers
// that are stripped on every route.
// The keys are in lowercase, which for a valid name equals the result of identity.FoldHeader.
type ownHeaders struct {
	set           map[string]*resource.Route // the headers that the route sets
	claimed       map[string]*resource.Route // see plan.claimed
	asserted      resource.HeaderSet         // see resource.AssertionHeaders
	impersonation bool                       // all Impersonate-* headers
}

// ownHeaders returns the headers that clients may not send to the exchange's route. Some of them depend on
// other routes.
func (x *exchange) ownHeaders() ownHeaders {
	own := x.route.own
	own.claimed, own.asserted = x.plan.claimed, x.plan.asserted[x.route.route]
	return own
}

func (o ownHeaders) has(folded []byte) bool {
	return o.set[string(folded)] != nil || o.claimed[string(folded)] != nil ||
		len(o.asserted) > 0 && o.asserted.ListedBy(string(folded)) != nil ||
		o.impersonation && impersonates(folded)
}

// stripIdentity removes every spelling of the identity and path headers that clients must not set, including
// the route's own headers.
func stripIdentity(h http.Header, own ownHeaders) {
	var buf [128]byte
	for name := range h {
		folded := identity.FoldHeader(&buf, name)
		if identity.BelievedHeader(folded) || identity.RewritesPath(folded) || own.has(folded) ||
			isCritical(folded) && strings.ContainsFunc(name, unusual) {
			delete(h, name)
		}
	}
}

// stripTrailer is like stripIdentity, but for a request's trailer, which application servers may merge into
// the headers. It also removes critical headers, which do not belong in a trailer (RFC 9110 §6.5.1).
func stripTrailer(h http.Header, own ownHeaders) {
	stripIdentity(h, own)
	var buf [128]byte
	for name := range h {
		if isCritical(identity.FoldHeader(&buf, name)) {
			delete(h, name)
		}
	}
}

// unusual reports whether r is neither an ASCII letter nor a hyphen, and so cannot occur in the standard
// spelling of a critical header.
func unusual(r rune) bool { return !(r == '-' || r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z') }

// Header names that the proxy uses, in canonical form.
const (
	headerRegion    = "X-Iapmesh-Region"
	headerReceipt   = "X-Iapmesh-Receipt" // an application's report of what it did; recorded, not forwarded
	headerRequestID = "X-Request-Id"
	headerHSTS      = "Strict-Transport-Security" // RFC 6797
	ourPrefix       = "X-Iapmesh-"
)

// stripAnswer removes the headers and cookies that only the mesh may set from an application's response. It
// returns the application's receipt.
func stripAnswer(h http.Header) (rollout string) {
	for name := range h {
		if strings.HasPrefix(name, ourPrefix) {
			if name == headerReceipt && len(h[name]) > 0 {
				rollout = h[name][0][:min(len(h[name][0]), 256)]
			}
			delete(h, name)
		}
	}

	if cookies := h["Set-Cookie"]; len(cookies) > 0 {
		kept := cookies[:0]
		for _, c := range cookies {
			name := strings.TrimLeft(c, " \t")
			if len(name) < len(session.CookiePrefix) ||
				!strings.EqualFold(name[:len(session.CookiePrefix)], session.CookiePrefix) {
				kept = append(kept, c)
			}
		}
		h["Set-Cookie"] = kept
	}
	return rollout
}

// authenticatesConnection reports whether a request authenticates to the application with NTLM or Negotiate
// (RFC 4559). The application may attribute all later requests on that connection to the same user, so the
// connection must not be reused.
func authenticatesConnection(h http.Header) bool {
	return slices.ContainsFunc(h["Authorization"], func(line string) bool {
		scheme, _, _ := strings.Cut(strings.TrimSpace(line), " ")
		return strings.EqualFold(scheme, "NTLM") || strings.EqualFold(scheme, "Negotiate")
	}) && len(h["Upgrade"]) == 0
}

// oneLine replaces control characters with spaces, so that a claim can be used as a header value.
func oneLine(s string) string {
	if !strings.ContainsFunc(s, control) {
		return s
	}
	return strings.Map(func(r rune) rune {
		if control(r) {
			return ' '
		}
		return r
	}, s)
}

func control(r rune) bool { return r < ' ' || r == 0x7f }

// secretHeader is a request header whose value comes from a secret.
type secretHeader struct {
	name, secret string
	opened       atomic.Pointer[openedSecret]
}

type openedSecret struct {
	from  *keyring.Secret
	value string
}

// open returns the header's value. It decrypts each version of the secret only once.
func (s *secretHeader) open(p *Proxy, at *keyring.Snapshot) (string, error) {
	group, name := at.GroupOfUserSecret(p.cfg.Node, s.secret), keyring.UserSecret(s.secret)
	from := at.Secrets[group+"/"+name]
	if have := s.opened.Load(); have != nil && have.from == from {
		return have.value, nil
	}
	plain, err := p.cfg.Secrets.Open(at, group, name)
	if err != nil {
		return "", fmt.Errorf("secret %s for header %s: %w", s.secret, s.name, err)
	}
	value := usertext.SecretLine(plain)
	if strings.ContainsFunc(value, control) {
		return "", fault.New(fault.Invalid, "secret %s for header %s: must be one line", s.secret, s.name)
	}
	s.opened.Store(&openedSecret{from, value})
	return value, nil
}

// openSecrets decrypts the values of the route's secret headers into x.secrets.
func (x *exchange) openSecrets() error {
	for _, s := range x.route.secrets {
		value, err := s.open(x.p, x.req.View.Keyring)
		if err != nil {
			return err
		}
		x.secrets = append(x.secrets, header{s.name, value})
	}
	return nil
}

// goesToNode reports whether the request is being relayed to another node. That node adds the secrets, which
// may be available only in its region.
func (x *exchange) goesToNode() bool { return x.upstream != nil && x.upstream.IsNode() }

// groupWithSecrets is like group, but handles the secrets in the request headers h. A request that is being
// relayed to another node has no secrets yet. It may fail over to an application only after the secrets have
// been added to h and the impersonation check has passed.
func (x *exchange) groupWithSecrets(h http.Header) *upstream.Group {
	if len(x.route.secrets) == 0 || !x.goesToNode() {
		return x.group()
	}
	complete := sync.OnceValue(func() bool {
		if err := x.openSecrets(); err != nil {
			x.logger().Warn("cannot set a header for the application", "error", err)
			return false
		}
		for _, own := range x.secrets {
			// Rewrite removed the client's value, so an existing value is ours and takes precedence.
			if h[own.name] == nil {
				h[own.name] = []string{own.value}
			}
		}
		return !x.impersonatesNobody()
	})
	return x.group().WithFailoverIf(func(u *upstream.Upstream) bool { return u.IsNode() || complete() })
}
