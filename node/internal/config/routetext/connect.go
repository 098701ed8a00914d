// Package routetext describes routes for users: how to connect, and what a policy requires. The portal, the
// console and the CLI share it, so that they use the same wording.
package routetext

import (
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Connection holds instructions for reaching a TCP application.
type Connection struct {
	Command string
	Local   string // where other programs connect while Command runs; empty for SSH
	Then    string // what the user does next, on a route with a gateway
}

// Connect returns the instructions for one of a route's hosts, or nil for a website. host must be a valid DNS
// name, which needs no shell quoting, or a wildcard that covers a fleet of servers.
func Connect(r *resource.Route, host string) *Connection {
	const ssh = "ssh -o ProxyCommand='iapmesh connect %h:%p' "

	address := host + ":" + r.TCPPort()
	port, err := strconv.Atoi(r.TCPPort())
	switch {
	case err != nil:
		return nil
	case strings.HasPrefix(host, "*"):
		return &Connection{Then: "Run it once. Then: ssh ACCOUNT@SERVER" + host[1:],
			Command: "iapmesh ssh-config '" + strings.TrimSuffix(address, ":22") + "' >> ~/.ssh/config"}
	case r.Gateway() == resource.SchemeSSH:
		return &Connection{Then: "Run it once. Then: ssh ACCOUNT@" + host,
			Command: "iapmesh ssh-config " + strings.TrimSuffix(address, ":22") + " >> ~/.ssh/config"}
	case r.Gateway() == resource.SchemePostgres:
		return &Connection{Command: "iapmesh connect " + address + " -- psql",
			Then: "Add -U ROLE and the database name."}
	case r.Gateway() == resource.SchemeMySQL:
		return &Connection{Command: "iapmesh connect " + address + " -- mysql",
			Then: "Add -u ACCOUNT and the database name."}
	case port == 22:
		return &Connection{Command: ssh + host}
	case port == 2222:
		return &Connection{Command: ssh + "-p 2222 " + host}
	}

	// Use a different local port, because the original may require root or be in use by a local database.
	const shift, lastPort = 10_000, 65_535
	port += shift
	if port > lastPort {
		port -= 2 * shift
	}
	local := "127.0.0.1:" + strconv.Itoa(port)
	return &Connection{Command: "iapmesh connect " + address + " --listen " + local, Local: local}
}
