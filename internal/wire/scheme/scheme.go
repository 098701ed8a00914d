// Package scheme defines the URL schemes of non-HTTP upstreams, which users reach through a tunnel. Other
// packages consult this table instead of keeping their own lists.
//
// Package node/resource defines which fields a route may have, and node/proxy implements the gateways
// (docs/contributing/adding-a-protocol.md).
package scheme

import "strings"

// The names of the schemes.
const (
	TCP      = "tcp"
	SSH      = "ssh"
	Postgres = "postgres"
	MySQL    = "mysql"
)

// Scheme describes a non-HTTP scheme. The zero Scheme represents any scheme that is not in the table.
type Scheme struct {
	Name string
	// Alias is an alternative name that is accepted in client URLs, but not in upstream URLs.
	Alias string
	// Port is the default port for a client URL that has none.
	Port string
	// Gateway indicates that nodes parse the protocol. The route then configures accounts in a field named
	// after the scheme.
	Gateway bool
	// StartsTLS indicates that the node negotiates TLS within the protocol, unless the upstream sets plaintext.
	StartsTLS bool
	// OneUpstream is the reason why a route can have only one upstream. If empty, it can have several.
	OneUpstream string
}

// All returns all schemes.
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

// table is a read-only copy of All, for lookups on the request path.
var table = All()

// Tunnel reports whether the scheme is reached through a tunnel, which is true for every scheme in the table.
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

// Listed formats a list of schemes for a message, as in "https://, ssh:// or postgres://". It starts with the
// names in first, and adds each scheme that matches the predicate.
func Listed(match func(Scheme) bool, conjunction string, first ...string) string {
	names := first[:len(first):len(first)]
	for _, s := range table {
		if match(s) {
			names = append(names, s.Name)
		}
	}
	text := strings.Join(names, "://, ") + "://"
	if i := strings.LastIndex(text, ", "); i >= 0 {
		return text[:i] + " " + conjunction + text[i+1:]
	}
	return text
}
