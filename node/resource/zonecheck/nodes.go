package zonecheck

import (
	"net"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
)

func addressesOf(n *keyring.Node) []string {
	return slices.DeleteFunc([]string{n.Addresses.Mesh, n.Addresses.Gossip, n.Addresses.Proxy},
		func(address string) bool { return address == "" })
}

func endpointAt(address string) endpoint {
	return endpointOf(resource.Upstream{URL: "tcp://" + address})
}

// nodePorts returns the nodes' endpoints, without regions. Editors must not route to these endpoints, because
// the requests would come from a proxy's address, which ips rules may allow and whose X-Forwarded-For header
// may be trusted.
func nodePorts(nodes []*keyring.Node) map[endpoint]bool {
	ports := map[endpoint]bool{}
	for _, n := range nodes {
		addresses := addressesOf(n)
		for _, a := range addresses {
			for _, b := range addresses { // nodes usually listen on all of their interfaces
				ports[endpoint{host: endpointAt(a).host, port: endpointAt(b).port}] = true
			}
		}
	}
	return ports
}

// coversNode reports whether editors may use an address of a node, other than loopback, as an upstream.
func coversNode(editors *resource.ZoneEditors, n *keyring.Node) bool {
	if editors == nil {
		return false
	}

	for _, address := range addressesOf(n) {
		host, _, err := net.SplitHostPort(address)
		if err != nil || endpointAt(address).host == "localhost" {
			continue
		}

		for _, u := range editors.Upstreams {
			if slices.ContainsFunc(u.To, func(to string) bool { return hostpattern.MatchUpstream(to, host) }) {
				return true
			}
		}
	}
	return false
}
