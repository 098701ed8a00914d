// Package forwarded reads the client addresses in the X-Forwarded-For and Forwarded (RFC 7239) headers. Any
// client can send these headers, so the caller must decide how far to trust them.
package forwarded

import (
	"net/netip"
	"slices"
	"strings"
)

// Headers holds the unparsed lines of a request's forwarding headers.
type Headers struct{ XForwardedFor, Forwarded []string }

// Present reports whether the request has either header, even an empty one.
func (h Headers) Present() bool { return len(h.XForwardedFor)+len(h.Forwarded) > 0 }

// MaxAddresses is the length of the longest plausible chain of proxies.
const MaxAddresses = 16

// Addresses returns the distinct client addresses in the headers. It skips other entries, such as "unknown".
// If there are more than MaxAddresses, it returns MaxAddresses+1 of them.
func (h Headers) Addresses() (all []netip.Addr) {
	add := func(text string) {
		if len(all) > MaxAddresses {
			return
		}
		addr, err := ParseAddr(text)
		addr = addr.Unmap().WithZone("")
		if err == nil && !slices.Contains(all, addr) {
			all = append(all, addr)
		}
	}

	for _, line := range h.XForwardedFor {
		for entry := range strings.SplitSeq(line, ",") {
			add(entry)
		}
	}

	// Split inside quoted strings too, so that a client's open quote cannot hide what a proxy appends.
	for _, line := range h.Forwarded {
		for pair := range strings.FieldsFuncSeq(line, func(c rune) bool { return c == ',' || c == ';' }) {
			name, value, _ := strings.Cut(pair, "=")
			if strings.EqualFold(strings.TrimSpace(name), "for") {
				node, _, _ := strings.Cut(strings.Trim(value, "\" \t"), ":_") // an obfuscated port
				add(node)
			}
		}
	}
	return all
}

// String returns an X-Forwarded-For value with the same Addresses, or "unknown" if there are none.
func (h Headers) String() string {
	var texts []string
	for _, addr := range h.Addresses() {
		texts = append(texts, addr.String())
	}

	if len(texts) == 0 {
		return "unknown"
	}
	return strings.Join(texts, ", ")
}

// ParseAddr parses an element of X-Forwarded-For. The address may be in brackets or have a port, as Azure
// sends it.
func ParseAddr(text string) (netip.Addr, error) {
	text = strings.TrimSpace(text)
	if addr, err := netip.ParseAddr(text); err == nil {
		return addr, nil
	}
	if at, err := netip.ParseAddrPort(text); err == nil {
		return at.Addr(), nil
	}

	if inside, ok := strings.CutPrefix(text, "["); ok {
		if inside, ok = strings.CutSuffix(inside, "]"); ok && strings.Contains(inside, ":") {
			text = inside
		}
	}
	return netip.ParseAddr(text)
}

// IsInternal reports whether an address is private, loopback, link-local or shared, and so cannot be reached
// from the internet.
func IsInternal(a netip.Addr) bool {
	// RFC 6598, also used by cloud providers.
	shared := netip.PrefixFrom(netip.AddrFrom4([4]byte{100, 64, 0, 0}), 10)
	return a.IsPrivate() || a.IsLoopback() || a.IsLinkLocalUnicast() || shared.Contains(a)
}
