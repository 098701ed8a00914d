package doctor

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/proxy/clientaddr"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	seenLimit = 4 << 10 // bytes

	sharedAddress  = ". As a result, ips rules, rate limits and audit records see this address for every user"
	unknownAddress = ". As a result, rate limits and audit records see this address for every user behind it, " +
		"and ips rules do not trust the forwarded addresses"
	useProxyProtocol = "enable the PROXY protocol on the load balancer, and add its address to " +
		"listen.proxy_protocol in node.yaml. trusted_proxies is only for HTTP load balancers"
	compareAudit = "access an application from another network, and compare your address with the one in " +
		"iapmesh query audit"
)

// checkClientAddress asks the proxy behind an address which client address it sees.
func (w *prober) checkClientAddress(ctx context.Context, host, address string) *iapmeshv1.Check {
	object := health.About(diag.CheckClientAddress, "client address through "+address)
	unknown := func(cause, remedy string) *iapmeshv1.Check {
		return health.AreaDNS.NotChecked(object, cause, remedy)
	}

	conn, err := w.node.Dial(ctx, "tcp", address)
	if err != nil {
		return unknown("a second connection failed", "try again")
	}
	defer conn.Close()

	token := clientaddr.Token(w.node.Hosts.NodeID, w.node.Key, w.node.Now())
	resp, err := get(ctx, conn, host, clientaddr.Path, http.Header{clientaddr.Header: {token}})
	if err != nil {
		return unknown("no response: "+causeOf(err), "try again")
	}
	defer resp.Body.Close()

	var seen clientaddr.Seen
	err = json.NewDecoder(io.LimitReader(resp.Body, seenLimit)).Decode(&seen)
	if err != nil || resp.StatusCode != http.StatusOK || !seen.Peer.IsValid() {
		return unknown("the proxy does not report which address it sees", compareAudit)
	}
	return judgeClientAddress(object, seen, endpointOf(conn.LocalAddr()), ipOf(conn.RemoteAddr()))
}

func endpointOf(a net.Addr) netip.AddrPort {
	tcp, _ := a.(*net.TCPAddr)
	return netip.AddrPortFrom(ipOf(a).WithZone(""), tcp.AddrPort().Port())
}

// judgeClientAddress compares what a proxy saw with the connection that this node made from local to dialed.
// The request was sent without forwarding headers, so any that arrived were added in transit.
func judgeClientAddress(
	object health.Topic, seen clientaddr.Seen, local netip.AddrPort, dialed netip.Addr,
) *iapmeshv1.Check {
	const area = health.AreaDNS
	peer := seen.Peer.Addr()

	switch {
	case seen.Forwarded && !seen.Origin.IsValid():
		return area.Finding(object, fmt.Sprintf("the load balancer at %s does not send the user's address in "+
			"X-Forwarded-For%s", peer, sharedAddress),
			"configure it to set X-Forwarded-For, and make sure that its address is in trusted_proxies in Settings")
	case seen.Forwarded && (!seen.Trusted || seen.Client != seen.Origin):
		return area.Finding(object, fmt.Sprintf("the load balancer at %s forwards requests, but is not in "+
			"trusted_proxies%s", seen.Client, unknownAddress),
			"if this load balancer or CDN is yours, add its addresses to trusted_proxies in Settings")
	case seen.Forwarded:
		return area.OK(object, "the proxy takes the client address from X-Forwarded-For")
	case seen.Peer == local:
		return area.OK(object, "the proxy sees the real client address")
	}

	// A TCP load balancer opens its own connection, with a different source port. NAT usually preserves the
	// port.
	samePort := seen.Peer.Port() == local.Port()
	switch {
	case samePort && !forwarded.IsInternal(peer):
		return area.OK(object, "the proxy sees the node's public address after NAT")
	case !samePort && (peer == local.Addr() || peer == dialed && forwarded.IsInternal(peer)):
		cause := fmt.Sprintf("a load balancer at %s hides the client address%s", peer, sharedAddress)
		if seen.Trusted {
			cause += ". It is in trusted_proxies but sets no X-Forwarded-For, so users can forge that header"
		}
		return area.Finding(object, cause, "if it is an HTTP load balancer, configure it to set X-Forwarded-For "+
			"and add it to trusted_proxies. Otherwise "+useProxyProtocol)
	}
	return area.NotChecked(object, fmt.Sprintf("the proxy sees %s instead of the node's own address. That "+
		"may be NAT, or a TCP load balancer that hides the addresses of all users", peer),
		compareAudit+". If they differ, "+useProxyProtocol)
}

// checkForwarders reports the load balancers that this proxy has noticed in users' requests.
func checkForwarders(object health.Topic, forwarders []netip.Addr) []*iapmeshv1.Check {
	if len(forwarders) == 0 {
		return nil
	}

	var addresses []string
	for _, a := range forwarders {
		addresses = append(addresses, a.String())
	}
	return []*iapmeshv1.Check{health.AreaNodes.Finding(object, "it gets requests with X-Forwarded-For from "+
		health.Some(addresses)+", which is not in trusted_proxies"+unknownAddress, clientaddr.Remedy)}
}
