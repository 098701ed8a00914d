package shorthand

import (
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

// UpstreamURL completes the address of an upstream, so that 10.0.0.5:8080 becomes http://10.0.0.5:8080 if
// defaultScheme is http. It also removes a trailing slash, and adds the default port of an SSH server or a
// database, which a stored route must name. Errors have the kind Invalid, and never repeat the address.
func UpstreamURL(address, defaultScheme string) (string, error) {
	name, rest, hasScheme := strings.Cut(address, "://")
	switch {
	case strings.Contains(address, "@"):
		return "", fault.New(fault.Invalid, "the URL must not contain a user name or password")
	case strings.HasPrefix(address, "unix:"):
		return address, nil
	case !hasScheme:
		name, rest = defaultScheme, address
	}

	address = strings.ToLower(name) + "://" + strings.TrimSuffix(rest, "/")
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" {
		return address, nil // the route's validation describes the syntax
	}
	if err := checkHostAndPort(u); err != nil {
		return "", err
	}

	if port := scheme.Of(address).Port; port != "" && u.Port() == "" {
		u.Host = net.JoinHostPort(u.Hostname(), port)
		address = u.String()
	}
	return address, nil
}

// checkHostAndPort rejects an address that is a valid URL, but that no proxy could connect to.
func checkHostAndPort(u *url.URL) error {
	if port, err := strconv.ParseUint(u.Port(), 10, 16); u.Port() != "" && (err != nil || port == 0) {
		return fault.New(fault.Invalid, "the port must be between 1 and 65535")
	}
	if _, err := netip.ParseAddr(u.Hostname()); err == nil {
		return nil
	}

	// The last label of a host name is never a number (RFC 1123, section 2.1).
	labels := strings.Split(strings.TrimSuffix(u.Hostname(), "."), ".")
	if strings.Trim(labels[len(labels)-1], "0123456789") == "" || slices.ContainsFunc(labels, isInvalidLabel) {
		return fault.New(fault.Invalid, "the address needs a valid host name or IP address, as in 10.0.0.5:8080")
	}
	return nil
}

// isInvalidLabel accepts underscores, which container names have, and internationalized names.
func isInvalidLabel(label string) bool {
	return label == "" || strings.ContainsFunc(strings.ToLower(label), func(r rune) bool {
		return r < utf8.RuneSelf && !strings.ContainsRune("abcdefghijklmnopqrstuvwxyz0123456789-_", r)
	})
}
