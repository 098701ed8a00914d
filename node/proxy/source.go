package proxy

import (
	"net/http"
	"net/netip"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// source identifies where a request comes from.
type source struct {
	client  netip.Addr // the user's address, according to trusted proxies
	peer    netip.Addr // the connection's remote address
	text    string     // peer formatted as a string
	trusted bool       // the peer is in Settings.trusted_proxies or Settings.ingresses
	// forwarding holds the forwarding headers that client sent, which no trusted proxy vouches for.
	forwarding forwarded.Headers
}

// sourceOf determines the source of r. If the peer is a trusted proxy, the client is the rightmost address in
// X-Forwarded-For that is not a trusted proxy.
func sourceOf(r *http.Request, trusted []netip.Prefix) source {
	at, err := netip.ParseAddrPort(r.RemoteAddr)
	if err != nil {
		return source{} // policies deny a request without an address
	}

	s := source{peer: at.Addr().Unmap().WithZone("")}
	s.client = s.peer
	if at.Addr().Is4() { // netip accepts only the canonical spelling
		s.text, _, _ = strings.Cut(r.RemoteAddr, ":")
	} else {
		s.text = s.peer.String()
	}

	s.forwarding = forwarded.Headers{XForwardedFor: r.Header["X-Forwarded-For"],
		Forwarded: r.Header["Forwarded"]}
	s.trusted = within(trusted, s.peer)
	if s.trusted && len(s.forwarding.XForwardedFor) > 0 {
		s.followChain(trusted)
	}
	return s
}

// followChain moves the client leftward through X-Forwarded-For, for as long as it is a trusted proxy. The
// entries that remain are the ones that the client sent.
func (s *source) followChain(trusted []netip.Prefix) {
	chain := strings.Split(strings.Join(s.forwarding.XForwardedFor, ","), ",")
	for len(chain) > 0 {
		// Stop at an invalid entry, which identifies no client. Skip a repetition of the client, which nginx
		// adds if its realip module is on.
		addr, err := forwarded.ParseAddr(chain[len(chain)-1])
		addr = addr.Unmap().WithZone("")
		if err != nil || addr != s.client && !within(trusted, s.client) {
			break
		}
		s.client, chain = addr, chain[:len(chain)-1]
	}

	// Ignore Forwarded, because a trusted proxy may have written it.
	s.forwarding = forwarded.Headers{XForwardedFor: chain}
}

func within(prefixes []netip.Prefix, a netip.Addr) bool {
	for _, p := range prefixes {
		if p.Contains(a) {
			return true
		}
	}
	return false
}

// forwardedFor returns the X-Forwarded-For value for the application. It is the peer's address, appended to
// the incoming chain only if the peer is a trusted proxy.
func (s source) forwardedFor(r *http.Request) string {
	if prior := r.Header["X-Forwarded-For"]; s.trusted && len(prior) > 0 {
		return strings.Join(prior, ", ") + ", " + s.text
	}
	return s.text
}

// ClientIP returns the user's address, trusting only the proxies listed in the view's settings. The result is
// invalid if there is no address.
func ClientIP(r *http.Request, view *state.View) netip.Addr {
	if view == nil {
		return sourceOf(r, nil).client
	}
	return sourceOf(r, trustedBy(view.Config)).client
}

// Forwarding returns the forwarding headers that the address of ClientIP sent. See policy.Request.
func Forwarding(r *http.Request, view *state.View) forwarded.Headers {
	return sourceOf(r, trustedBy(view.Config)).forwarding
}

func trustedBy(c *resource.Configuration) []netip.Prefix {
	if c.Settings == nil {
		return nil
	}
	return append(prefixes(c.Settings.TrustedProxies), prefixes(c.Settings.Ingresses)...)
}

func prefixes(texts []string) (out []netip.Prefix) {
	for _, text := range texts {
		if prefix, err := netip.ParsePrefix(text); err == nil { // Settings are already validated
			out = append(out, prefix)
		}
	}
	return out
}
