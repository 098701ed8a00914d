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
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// plainOnly reports whether a header steers a request. An alias of such a header, like Transfer_Encoding, is
// not let through.
func plainOnly(folded []byte) bool {
	switch string(folded) {
	case "authorization", "connection", "content-length", "content-type", "cookie", "host", "te", "trailer",
		"transfer-encoding", "upgrade":
		return true
	}
	return false
}

// ownHeaders are the headers that clients cannot send to one route, beside those that they can send to none.
type ownHeaders struct {
	names         map[string]bool // folded
	impersonation bool            // all Impersonate-* headers
}

func (o ownHeaders) has(folded []byte) bool {
	return len(o.names) > 0 && o.names[string(folded)] || o.impersonation && impersonates(folded)
}

// stripIdentity removes what no client may claim, in every spelling, and the routes' own names for it.
func stripIdentity(h http.Header, own ownHeaders) {
	var buf [128]byte
	for name := range h {
		folded := identity.FoldHeader(&buf, name)
		if identity.BelievedHeader(folded) || own.has(folded) ||
			plainOnly(folded) && strings.ContainsFunc(name, unusual) {
			delete(h, name)
		}
	}
}

// stripTrailer is stripIdentity for a request's trailer, which application servers may merge into its
// headers: what steers a request does not belong there either (RFC 9110 §6.5.1).
func stripTrailer(h http.Header, own ownHeaders) {
	stripIdentity(h, own)
	var buf [128]byte
	for name := range h {
		if plainOnly(identity.FoldHeader(&buf, name)) {
			delete(h, name)
		}
	}
}

// unusual is what no name of plainOnly holds.
func unusual(r rune) bool { return !(r == '-' || r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z') }

// The names that we set, canonical.
const (
	headerRegion    = "X-Iapmesh-Region"
	headerReceipt   = "X-Iapmesh-Receipt" // an application says what it did; recorded, not passed on
	headerRequestID = "X-Request-Id"
	headerHSTS      = "Strict-Transport-Security" // RFC 6797
	ourPrefix       = "X-Iapmesh-"
)

// stripAnswer removes from an application's answer what only the mesh may say to a user, and returns the
// application's receipt.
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

// authenticatesConnection reports whether a request signs in to the application by NTLM or Negotiate (RFC
// 4559). The application may take all that follows on the connection for the same user's, so nobody else may
// use it.
func authenticatesConnection(h http.Header) bool {
	return slices.ContainsFunc(h["Authorization"], func(line string) bool {
		scheme, _, _ := strings.Cut(strings.TrimSpace(line), " ")
		return strings.EqualFold(scheme, "NTLM") || strings.EqualFold(scheme, "Negotiate")
	}) && len(h["Upgrade"]) == 0
}

// oneLine makes a claim fit for a header.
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

// secretHeader is a header of requests that holds a secret.
type secretHeader struct {
	name, secret string
	opened       atomic.Pointer[openedSecret]
}

type openedSecret struct {
	from  *keyring.Secret
	value string
}

// open returns the value. It decrypts each version of the secret once.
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

// openSecrets gets the values of the headers that the application gets from secrets.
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

// goesToNode reports whether the request is meant for another node. That one adds the secrets, which may be
// only for its region.
func (x *exchange) goesToNode() bool { return x.upstream != nil && x.upstream.IsNode() }

// groupWithSecrets is group for a request with these headers. If it is meant for another node, it has no
// secrets yet. It then fails over to an application only after it has got them, and has passed the check.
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
			if h[own.name] == nil { // rewrite has removed the client's, and its own come after the secrets
				h[own.name] = []string{own.value}
			}
		}
		return !x.impersonatesNobody()
	})
	return x.group().WithFailoverIf(func(u *upstream.Upstream) bool { return u.IsNode() || complete() })
}
