package resource

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// HeaderSet is a set of lowercase header names, each with a route that lists it. It is a union of maps, which
// the sets of many routes share.
type HeaderSet []map[string]*Route

// ListedBy returns a route that lists the header, or nil if the header is not in the set.
func (s HeaderSet) ListedBy(name string) *Route {
	for _, part := range slices.Backward(s) {
		if r := part[name]; r != nil {
			return r
		}
	}
	return nil
}

// Without returns the sorted names that are in s, but not in other.
func (s HeaderSet) Without(other HeaderSet) (names []string) {
	for _, part := range s {
		for name := range part {
			if other.ListedBy(name) == nil {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// AssertionHeaders returns, for each route, the headers from which the route's application may read an
// assertion: the assertion.headers of every route to that application. Headers that proxies always strip are
// left out.
//
// Two routes lead to the same application if they share an upstream address, in any region. Only the ingress
// knows where a route without upstreams leads, so such a route is matched by host and audience instead.
func AssertionHeaders(c *Configuration) map[*Route]HeaderSet {
	listed := map[applicationKey]map[string]*Route{}
	for _, r := range c.Routes {
		for _, header := range r.Assertion.Headers {
			header = strings.ToLower(header)
			if identity.BelievedHeader([]byte(header)) {
				continue
			}

			own, _ := applicationKeys(c, r)
			for _, key := range own {
				if listed[key] == nil {
					listed[key] = map[string]*Route{}
				}
				listed[key][header] = r
			}
		}
	}
	if len(listed) == 0 {
		return nil
	}

	out := make(map[*Route]HeaderSet, len(c.Routes))
	for _, r := range c.Routes {
		_, matching := applicationKeys(c, r)
		for _, key := range matching {
			if part := listed[key]; part != nil {
				out[r] = append(out[r], part)
			}
		}
	}
	return out
}

// applicationKey indexes routes by application, so that they need not be compared in pairs.
type applicationKey struct {
	upstream string // an address; the other fields are then unset
	name     string // a host or an audience
	ingress  bool   // the route with that name has no upstreams
}

// applicationKeys returns the keys of a route, and the keys of the routes that share its application.
func applicationKeys(c *Configuration, r *Route) (own, matching []applicationKey) {
	if r.AnswersItself() || r.TCPPort() != "" {
		return nil, nil
	}

	for _, u := range r.Upstreams {
		own = append(own, applicationKey{upstream: upstreamAddress(u)})
	}
	matching = slices.Clone(own)

	names := slices.Clone(r.Hosts)
	if audience := r.Assertion.RecipientGroup; audience != "" {
		names = append(names, audience)
	}
	for _, host := range r.Hosts {
		// If r serves only some paths of the host, a wildcard route may serve the other paths.
		if root := c.Match(host, "/"); root != nil && !slices.Contains(root.Hosts, host) {
			_, domain, _ := strings.Cut(host, ".")
			names = append(names, "*."+domain)
		}
	}

	ingress := len(r.Upstreams) == 0
	for _, name := range names {
		own = append(own, applicationKey{name: name, ingress: ingress})
		matching = append(matching, applicationKey{name: name, ingress: true})
		if ingress {
			matching = append(matching, applicationKey{name: name})
		}
	}
	return own, matching
}

// upstreamAddress returns a normalized address, which is the same for http://App and h2c://app:80/.
func upstreamAddress(u Upstream) string {
	at, err := url.Parse(u.URL)
	switch {
	case err != nil:
		return u.URL
	case at.Host == "":
		return at.Path // a Unix socket
	}

	port := "80"
	if at.Scheme == "https" {
		port = "443"
	}
	return strings.ToLower(at.Hostname()) + " " + cmp.Or(at.Port(), port)
}
