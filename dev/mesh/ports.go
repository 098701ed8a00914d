package mesh

import (
	"fmt"
	"net"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// DefaultBasePort is the default API port of the first region.
const DefaultBasePort = 17443

// ports derives all ports of a mesh from a base port, which is the first region's API port. Regions use
// consecutive ports of each kind. The fourth and later ports are for nodes that are added manually.
type ports int

const (
	gossipOffset  = 503
	proxyOffset   = 1000
	consoleOffset = 1010
	deviceOffset  = 1020
	opsOffset     = 2021
	idpOffset     = 3000
	echoOffset    = 3010
	billingOffset = 3020
	mcpOffset     = 3021
	lastOffset    = 3029

	// perKind is how many ports are reserved for each kind of listener, one per node. The identity provider has
	// a redirect URI for each of these nodes.
	perKind = 10
)

func (p ports) api(i int) int     { return int(p) + i }
func (p ports) gossip(i int) int  { return int(p) + gossipOffset + i }
func (p ports) proxy(i int) int   { return int(p) + proxyOffset + i }
func (p ports) console(i int) int { return int(p) + consoleOffset + i }
func (p ports) device(i int) int  { return int(p) + deviceOffset + i }
func (p ports) ops(i int) int     { return int(p) + opsOffset + i }
func (p ports) idp() int          { return int(p) + idpOffset }
func (p ports) echo(i int) int    { return int(p) + echoOffset + i }
func (p ports) billing() int      { return int(p) + billingOffset }
func (p ports) mcp() int          { return int(p) + mcpOffset }

func (p ports) validate() error {
	if p < 1024 || p > 65535-lastOffset {
		return fault.New(fault.Invalid, "base port %d: must be 1024 to %d", int(p), 65535-lastOffset)
	}
	opened := []int{p.idp()}
	for i := range perKind {
		opened = append(opened, p.proxy(i), p.console(i))
	}
	for _, port := range opened {
		if slices.Contains(badPorts, port) {
			return fault.New(fault.Invalid, "base port %d: users would have to open port %d, which browsers refuse",
				int(p), port)
		}
	}
	return nil
}

// badPorts lists the ports above 1023 that browsers block (https://fetch.spec.whatwg.org/#port-blocking).
var badPorts = []int{
	1719, 1720, 1723, 2049, 3659, 4045, 4190, 5060, 5061, 6000, 6566, 6665, 6666, 6667, 6668, 6669, 6679, 6697, 10080,
}

// local returns the loopback address for a port.
func local(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// all lists the ports that the mesh itself listens on.
func (p ports) all() []int {
	all := []int{p.idp(), p.billing(), p.mcp()}
	for i := range regions {
		all = append(all, p.api(i), p.gossip(i), p.proxy(i), p.console(i), p.device(i), p.ops(i), p.echo(i))
	}
	return all
}

// FreeBasePort searches upward from the given port for a valid base port whose ports are all free.
func FreeBasePort(from int) (int, error) {
	for base := ports(from); base <= 65535-lastOffset; base += 100 {
		if base.validate() == nil && base.free() == nil {
			return int(base), nil
		}
	}
	return 0, fault.New(fault.Exhausted, "no free block of ports from %d on", from)
}

// free returns an error that names the first port in use. That is clearer than a node that exits right after
// starting.
func (p ports) free() error {
	for _, port := range p.all() {
		l, err := net.Listen("tcp", local(port))
		if err != nil {
			return fault.New(fault.Unavailable, "port %d is in use (%w), perhaps by another development mesh",
				port, err)
		}
		if err := l.Close(); err != nil {
			return fmt.Errorf("port %d: %w", port, err)
		}
	}
	return nil
}
