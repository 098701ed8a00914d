// Package localhost decides whether a host means this machine. It never asks DNS.
package localhost

import (
	"net/netip"
	"strings"
)

// Is reports whether host is a loopback address or "localhost". Only such a host may get secrets in
// plaintext. Names below localhost do not count, because many resolvers ask DNS for them.
func Is(host string) bool {
	ip, _ := netip.ParseAddr(host)
	return ip.IsLoopback() || strings.EqualFold(host, "localhost")
}

// IsName reports whether host is "localhost" or a name below it. RFC 6761 reserves these names for this
// machine, and browsers resolve them without DNS.
func IsName(host string) bool {
	return strings.HasSuffix("."+strings.TrimSuffix(strings.ToLower(host), "."), ".localhost")
}
