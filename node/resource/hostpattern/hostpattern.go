// Package hostpattern matches host names and IP addresses against the bounds of a delegated zone. It never
// resolves a name.
package hostpattern

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

// The last label of a name must start with a letter, because some resolvers read 127.1 and 0x7f000001 as
// addresses. Names must be ASCII, because IDNA gives other names several spellings.
var (
	plainName   = lazy.MustCompile(`^([a-z0-9_-]+\.)*[a-z][a-z0-9_-]*$`)
	namePattern = lazy.MustCompile(`^(([a-z0-9_-]+\*?|\*)\.)*[a-z][a-z0-9_-]*\*?$`)
)

// Normalize returns a host name in lower case, without a trailing dot.
func Normalize(host string) string { return strings.TrimSuffix(spelling.Lower(host), ".") }

// Covers reports whether a list of route hosts includes every name that host matches. As in a Route, the
// wildcard in *.example.com matches exactly one label.
func Covers(hosts []string, host string) bool {
	return slices.ContainsFunc(hosts, func(listed string) bool { return covers(listed, host) })
}

// Overlaps reports whether a list of route hosts includes any name that host matches.
func Overlaps(hosts []string, host string) bool {
	return slices.ContainsFunc(hosts,
		func(listed string) bool { return covers(listed, host) || covers(host, listed) })
}

func covers(pattern, host string) bool {
	if domain, ok := strings.CutPrefix(pattern, "*."); ok {
		_, parent, _ := strings.Cut(host, ".")
		return parent == domain
	}
	return pattern == host
}

// ValidUpstream reports whether a pattern is an IP address, a CIDR without host bits, or a name in which each
// label may end in "*".
func ValidUpstream(pattern string) bool {
	if network, ok := parseNetwork(pattern); ok {
		return network == network.Masked() && !network.Addr().Is4In6()
	}
	return namePattern.MatchString(Normalize(pattern))
}

// MatchUpstream reports whether a valid pattern matches the host of an upstream URL. A network pattern
// matches only IP addresses, and a name pattern matches only names.
func MatchUpstream(pattern, host string) bool {
	if network, ok := parseNetwork(pattern); ok {
		address, err := netip.ParseAddr(host)
		if err != nil || address.Is4In6() || address.IsUnspecified() {
			return false
		}

		// A network such as 0.0.0.0/0 is not meant to include the proxy itself, or a cloud's metadata service.
		return network.Contains(address) && isLocal(address) == isLocal(network.Addr())
	}

	host = Normalize(host)
	return plainName.MatchString(host) &&
		slices.EqualFunc(strings.Split(Normalize(pattern), "."), strings.Split(host, "."), matchLabel)
}

func matchLabel(pattern, label string) bool {
	prefix, wildcard := strings.CutSuffix(pattern, "*")
	return label == pattern || wildcard && strings.HasPrefix(label, prefix)
}

func isLocal(address netip.Addr) bool { return address.IsLoopback() || address.IsLinkLocalUnicast() }

func parseNetwork(pattern string) (netip.Prefix, bool) {
	if address, err := netip.ParseAddr(pattern); err == nil {
		return netip.PrefixFrom(address, address.BitLen()), address.Zone() == ""
	}

	network, err := netip.ParsePrefix(pattern)
	return network, err == nil
}
