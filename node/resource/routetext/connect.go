// Package routetext describes routes for users: how to connect, and what a policy requires. The portal, the
// console and the CLI share it, so that they use the same wording.
package routetext

import (
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/shell"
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
		return &Connection{Command: SSHSetup(address), Then: "Run it once. Then: ssh ACCOUNT@SERVER" + host[1:]}
	case r.Gateway() == resource.SchemeSSH:
		return &Connection{Command: SSHSetup(address), Then: "Run it once. Then: ssh ACCOUNT@" + host}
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

// SSHSetup returns the command that configures ssh for routes with ssh:// upstreams. Each address has the
// form HOST:PORT, where the host may be a fleet's wildcard.
func SSHSetup(addresses ...string) string {
	// ssh uses the first entry that matches a host. Port 22 comes first, because Login names every other port.
	var usual, others []string
	for _, address := range addresses {
		if host, ok := strings.CutSuffix(address, ":22"); ok {
			usual = append(usual, host)
		} else {
			others = append(others, address)
		}
	}
	return "mkdir -p ~/.ssh && iapmesh ssh-config " + shell.Join(append(usual, others...)...) +
		" >> ~/.ssh/config"
}

// DefaultDatabase is the database that Login names if a PostgreSQL route lists none. Nearly every server has
// it, whereas psql's own default, a database named after the role, rarely exists.
const DefaultDatabase = "postgres"

// Login returns the command that logs in to an account, at one host of a route with a gateway. The command
// for SSH needs SSHSetup.
func Login(r *resource.Route, host, account string) string {
	port := r.TCPPort()
	connect := "iapmesh connect " + shell.Quote(host+":"+port) + " -- "
	switch {
	case r.Postgres != nil:
		return connect + shell.Join("psql", "-U", account, psqlDatabase(r.Postgres))
	case r.MySQL != nil:
		return connect + shell.Join("mysql", "-u", account)
	case port == "22":
		return "ssh " + shell.Operand(account+"@"+host)
	}
	return "ssh -p " + port + " " + shell.Operand(account+"@"+host)
}

// psqlDatabase returns psql's argument for a route's first database.
func psqlDatabase(p *resource.Postgres) string {
	if len(p.Databases) == 0 {
		return DefaultDatabase
	}

	name := p.Databases[0]
	if strings.HasPrefix(name, "-") || strings.ContainsAny(name, "=:") {
		// psql would read the name as a flag, a connection string or a URI.
		return "dbname='" + strings.NewReplacer(`\`, `\\`, `'`, `\'`).Replace(name) + "'"
	}
	return name
}
