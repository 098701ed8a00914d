package resource

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/net/publicsuffix"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// ForSignIn reports whether host is reserved for sign-in, as the sign-in host or a return host. The receiver
// may be nil.
func (s *Settings) ForSignIn(host string) bool {
	return s != nil && (host == s.SignInHost || slices.Contains(s.SignInReturnHosts, host))
}

// ReturnHost returns the sign-in or return host that can set a cookie for an application's host, and that
// cookie's domain. It prefers the sign-in host. Both results are empty if there is no such host.
func (s *Settings) ReturnHost(app string) (host, domain string) {
	for _, host := range append([]string{s.SignInHost}, s.SignInReturnHosts...) {
		if domain := sharedDomain(host, app); domain != "" {
			return host, domain
		}
	}
	return "", ""
}

// Warnings describes the parts of a configuration that work, but are less secure than they could be.
func (c *Configuration) Warnings() []string { return finding.Texts(c.SignInFindings()) }

// SignInFindings is like [Configuration.Warnings], but returns structured results.
func (c *Configuration) SignInFindings() finding.List {
	var out finding.List
	for _, r := range c.Routes {
		for _, h := range r.Hosts {
			h = strings.TrimPrefix(h, "*.")
			// A TCP application has no scripts, and names under .localhost belong to a development mesh.
			if len(r.IdentityProviders) == 0 || r.TCPPort() != "" || localhost.IsName(h) {
				continue
			}
			if by, _ := c.Settings.ReturnHost(h); by == "" {
				text := fmt.Sprintf("Route/%s: a script on %s could steal a user's session during sign-in, "+
					"because this domain has no sign-in host: add a host that has never served an application to "+
					"sign_in_return_hosts", r.Name, h)
				out = append(out, finding.New(diag.FindingSignInHost, text, diag.Route.Ref(r.Name), diag.Host.Ref(h)))
			}
		}
	}
	return out
}

// sharedDomain returns the most specific common domain of two hosts for which browsers accept cookies, or ""
// if there is none.
func sharedDomain(a, b string) string {
	site, err := publicsuffix.EffectiveTLDPlusOne(a)
	other, otherErr := publicsuffix.EffectiveTLDPlusOne(b)
	if _, notIP := netip.ParseAddr(a); err != nil || otherErr != nil || site != other || notIP == nil {
		return ""
	}
	for a != b {
		if len(a) < len(b) {
			a, b = b, a
		}
		_, a, _ = strings.Cut(a, ".")
	}
	return a
}

// maxTogether is the maximum number of hosts that a browser can visit in one sign-in, because browsers give
// up after 20 redirects.
const maxTogether = 4

// SignedInWith returns the other hosts on which a user gets a session by signing in to host.
func (s *Settings) SignedInWith(host string) []string {
	for _, list := range s.SignInTogether {
		if i := slices.Index(list, host); i >= 0 {
			return slices.Delete(slices.Clone(list), i, i+1)
		}
	}
	return nil
}

func (s *Settings) validateTogether() []error {
	var errs []error
	seen := map[string]bool{}
	for _, list := range s.SignInTogether {
		if len(list) < 2 || len(list) > maxTogether {
			errs = append(errs, diag.FieldError("sign_in_together", " %.200q: expected a list of "+
				"2 to %d hosts", list,
				maxTogether))
		}
		for _, h := range list {
			if seen[h] {
				errs = append(errs, diag.FieldError("sign_in_together", ": duplicate host %.80q", h))
			}
			seen[h] = true
			if sharedDomain(list[0], h) == "" {
				errs = append(errs, diag.FieldError("sign_in_together", ": %.80q and %.80q are in different "+
					"domains: browsers would not send the session cookie with requests between them", list[0], h))
			}
		}
	}
	return errs
}

// SignInRoute returns the route that determines who can sign in to a host in sign_in_together, or nil if
// there is none. It is the route with the shortest path among the host's routes that have identity providers.
func (c *Configuration) SignInRoute(host string) *Route {
	for _, at := range slices.Backward(c.table[host]) {
		if len(at.route.IdentityProviders) > 0 {
			return at.route
		}
	}
	return nil
}
