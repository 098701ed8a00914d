package shorthand

import (
	"net"
	"net/url"
	"strings"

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
	port := scheme.Of(address).Port
	if err == nil && port != "" && u.Hostname() != "" && u.Port() == "" {
		u.Host = net.JoinHostPort(u.Hostname(), port)
		address = u.String()
	}
	return address, nil
}
