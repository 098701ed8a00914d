// Package joincommand builds the command that joins a machine to a mesh, so that the CLI and the console show
// the same command. Callers append the flag for the provisioning key.
package joincommand

import (
	"net"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// Direct returns the command that joins through the control nodes at these addresses. It uses loopback
// addresses only if there are no others. In that case, onlyLoopback is true, and other machines cannot join.
func Direct(addresses []string) (command string, onlyLoopback bool) {
	others := slices.DeleteFunc(slices.Clone(addresses), IsLoopback)
	if len(others) > 0 {
		addresses = others
	}
	return join(strings.Join(addresses, ",")), len(others) == 0
}

// ThroughEntrance returns the join command for a proxy behind NAT.
func ThroughEntrance(entrance string) string { return join(entrance) + " --entrance" }

func join(addresses string) string { return "iapmesh setup --join " + shell.Quote(addresses) }

// IsLoopback reports whether a host, with or without a port, is reachable only from its own machine.
func IsLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		host = address
	}
	return localhost.Is(host) || localhost.IsName(host)
}
