package proxy

import (
	"fmt"
	"net/http"
	"net/netip"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/proxy/clientaddr"
)

// unknownAddressText explains a denial that an untrusted load balancer may have caused.
const unknownAddressText = "Access depends on your IP address, which a proxy or load balancer hides. " +
	"For the administrator: add the load balancer to trusted_proxies in Settings."

// refuseAnonymous answers an anonymous request that might be allowed if the client's address were known.
func (x *exchange) refuseAnonymous(err error) {
	x.unknownAddress = true
	if len(x.req.Route.IdentityProviders) > 0 {
		x.askToSignIn()
		return
	}
	x.refuse(denied.after(fmt.Errorf("%w: %s is not in trusted_proxies", err, x.source.client)))
}

// noteForwarder remembers an untrusted peer that sends X-Forwarded-For. It skips requests from other regions,
// which were checked where they first arrived. It also skips requests with headerHops, which come from an
// application that copies the mesh's headers, not from a load balancer.
func (x *exchange) noteForwarder() {
	if !x.source.trusted && x.req.Caller.Via == nil && len(x.in.Header["X-Forwarded-For"]) > 0 &&
		len(x.in.Header[headerHops]) == 0 {
		x.p.forwarders.Note(x.source.peer, x.started)
	}
}

// UntrustedForwarders returns the internal addresses that have recently sent X-Forwarded-For, although they
// are not in trusted_proxies.
func (p *Proxy) UntrustedForwarders() []netip.Addr {
	view := p.cfg.Views.Load()
	if view == nil {
		return nil
	}
	return p.forwarders.List(trustedBy(view.Config), p.cfg.Now())
}

// serveClientAddress tells a node that runs the doctor checks which client address this proxy sees for its
// request.
func (x *exchange) serveClientAddress() {
	h := x.in.Header
	if !clientaddr.Verify(h.Get(clientaddr.Header), x.req.View.Keyring, x.started) {
		x.refuse(notFound)
		return
	}

	peer, _ := netip.ParseAddrPort(x.in.RemoteAddr) // x.source has the address but not the port
	first, _, _ := strings.Cut(h.Get("X-Forwarded-For"), ",")
	origin, _ := forwarded.ParseAddr(first) // zero if there is none

	x.writeJSON(http.StatusOK, "application/json", clientaddr.Seen{
		Peer: netip.AddrPortFrom(x.source.peer, peer.Port()), Client: x.source.client, Trusted: x.source.trusted,
		Forwarded: h["X-Forwarded-For"] != nil || h["Forwarded"] != nil || h["X-Real-Ip"] != nil,
		Origin:    origin.Unmap().WithZone(""),
	})
}
