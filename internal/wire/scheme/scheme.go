// Package scheme is the table of the schemes of upstreams that do not speak HTTP. Users reach them through a
// tunnel. Other packages ask the table, and keep no list of their own.
//
// It leaves to node/resource which fields a route may have, and to node/proxy what a gateway does
// (docs/adding-a-protocol.md).
package scheme

import "strings"

// The names of the schemes.
const (
	TCP      = "tcp"
	SSH      = "ssh"
	Postgres = "postgres"
	MySQL    = "mysql"
)

// Scheme is a row of the table. The zero Scheme stands for all that are not in it.
type Scheme struct {
	Name string
	// Alias is another name in the addresses that clients take. An upstream cannot have it.
	Alias string
	// Port is that of such an address without one.
	Port string
	// Gateway says that a node reads the protocol. The route then has accounts, in a field of the scheme's name.
	Gateway bool
	// StartsTLS says that the node starts TLS within the protocol, unless the upstream has plaintext.
	StartsTLS bool
	// OneUpstream says why a route can have only one. Empty: it can have more.
	OneUpstream string
}

// All returns the table.
func All() []Scheme {
	return []Scheme{
		{Name: TCP},
		{Name: SSH, Port: "22", Gateway: true},
		{Name: Postgres, Alias: "postgresql", Port: "5432", Gateway: true, StartsTLS: true,
			OneUpstream: "a request to cancel a statement must reach the same server"},
		{Name: MySQL, Alias: "mariadb", Port: "3306", Gateway: true, StartsTLS: true,
			OneUpstream: "KILL must reach the same server"},
	}
}

// table is All for lookups, which requests make. Never written.
var table = All()

// Tunnel reports whether the scheme is in the table.
func (s Scheme) Tunnel() bool { return s.Name != "" }

// Of returns the scheme of an upstream's URL.
func Of(url string) Scheme {
	name, _, _ := strings.Cut(url, ":")
	for i := range table {
		if table[i].Name == name {
			return table[i]
		}
	}
	return Scheme{}
}

// OfClient returns the scheme that has this name or alias.
func OfClient(name string) Scheme {
	for _, s := range table {
		if name != "" && s.Alias == name {
			return s
		}
	}
	return Of(name)
}

// Gateways returns the names of the schemes with a gateway.
func Gateways() (names []string) {
	for _, s := range table {
		if s.Gateway {
			names = append(names, s.Name)
		}
	}
	return names
}

// Listed names schemes for a message, after those in first: "https://, ssh:// or postgres://".
func Listed(which func(Scheme) bool, conjunction string, first ...string) string {
	names := first[:len(first):len(first)]
	for _, s := range table {
		if which(s) {
			names = append(names, s.Name)
		}
	}
	text := strings.Join(names, "://, ") + "://"
	if i := strings.LastIndex(text, ", "); i >= 0 {
		return text[:i] + " " + conjunction + text[i+1:]
	}
	return text
}
