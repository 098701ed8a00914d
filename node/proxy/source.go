package proxy

import (
	"net/http"
	"net/netip"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// source identifies where a request comes from.
type source struct {
	client  netip.Addr // the user's address, according to trusted proxies
	peer    netip.Addr // the connection's remote address
	text    string     // peer formatted as a string
	trusted bool       // the peer is in Settings.trusted_proxies or Settings.ingresses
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

	if !within(trusted, s.peer) {
		return s
	}

	s.trusted = true
	lines := r.Header["X-Forwarded-For"]
	for i := len(lines) - 1; i >= 0; i-- {
		parts := strings.Split(lines[i], ",")
		for j := len(parts) - 1; j >= 0; j-- {
			addr, err := forwardedAddr(parts[j])
			if err != nil {
				// Stop at an invalid entry. The trusted proxy could not parse it either, so it identifies no client.
				return s
			}
			s.client = addr.Unmap().WithZone("")
			if !within(trusted, s.client) {
				return s
			}
		}
	}
	return s
}

// forwardedAddr parses an element of X-Forwarded-For. The address may be in brackets or have a port, as Azure
// sends it.
func forwardedAddr(text string) (netip.Addr, error) {
	text = strings.TrimSpace(text)
	if addr, err := netip.ParseAddr(text); err == nil {
		return addr, nil
	}
	if at, err := netip.ParseAddrPort(text); err == nil {
		return at.Addr(), nil
	}
	if inside, ok := strings.CutPrefix(text, "["); ok {
		if inside, ok = strings.CutSuffix(inside, "]"); ok && strings.Contains(inside, ":") {
			text = inside
		}
	}
	return netip.ParseAddr(text)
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
