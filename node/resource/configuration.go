package resource

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/policy"
)

// Configuration is the compiled form of a complete, consistent set of resources, as listed in one manifest.
// It is immutable.
type Configuration struct {
	Digest    [32]byte // digest of the manifest
	Settings  *Settings
	Providers map[string]*IdentityProvider
	Services  map[string]*Service
	Routes    []*Route // sorted by name
	Policy    *policy.Set
	table     map[string][]place // host → routes, longest path first
	wildcards []wildcard         // longest suffix first
	fleets    map[string]*fleet  // routes that list their servers, by name
	docs      map[Ref]Document   // docs and regions are the inputs to Compile
	regions   []string
	known     []string // regions, and the regions that the resources name
	slipCache *slipCache
	closed    []Hazard // see closeHazards

	TemporaryGroups map[string]*TemporaryGroup // by name
	DelegatedZones  map[string]*ZoneEditors    // the zones that have editors, by name

	DeviceAuthorities map[string]*DeviceAuthority // by name
	DeviceCAs         []DeviceCA                  // the CAs of all DeviceAuthorities
}

// place is the path prefix at which a route is mounted on a host.
type place struct {
	route  *Route
	prefix string
	folded string // prefix as normalized by policy.Fold
}

type wildcard struct {
	suffix string // ".example.com"
	places []place
}

// Compile validates a set of documents together (references, hosts and policies) and compiles them. The
// regions argument lists the regions that the mesh knows. All problems are returned in one error. In its
// list, references to something missing are NotFound, and all other problems are Invalid.
func Compile(docs []Document, regions []string) (*Configuration, error) {
	return compileAfter(nil, docs, digestOf(docs), regions)
}

// Document returns the source document of a resource, or the zero Document if c has no such resource.
func (c *Configuration) Document(ref Ref) Document { return c.docs[ref] }

// Documents returns all documents that c was compiled from, sorted.
func (c *Configuration) Documents() []Document {
	return slices.SortedFunc(maps.Values(c.docs), func(a, b Document) int { return a.Ref().Compare(b.Ref()) })
}

// compileAfter compiles docs. It shares the compiled form of unchanged routes with earlier, which may be nil.
func compileAfter(
	earlier *Configuration, docs []Document, digest [32]byte, regions []string,
) (*Configuration, error) {
	c := &Configuration{Digest: digest,
		Providers: map[string]*IdentityProvider{}, Services: map[string]*Service{},
		table: make(map[string][]place, len(docs)), docs: make(map[Ref]Document, len(docs)),
		Routes: make([]*Route, 0, len(docs)), regions: slices.Clone(regions),
		TemporaryGroups: map[string]*TemporaryGroup{}, slipCache: &slipCache{}, fleets: map[string]*fleet{},
		DeviceAuthorities: map[string]*DeviceAuthority{}, DelegatedZones: map[string]*ZoneEditors{}}
	src := policy.Source{Reach: c.reach}
	var errs []error

	for _, d := range docs {
		ref := d.Ref()
		if _, duplicate := c.docs[ref]; duplicate {
			errs = append(errs, fault.New(fault.Invalid, "duplicate %s", ref))
			continue
		}
		c.docs[ref] = d
		switch s := d.Spec.(type) {
		case *Settings:
			settings := s.withDefaults()
			c.Settings = &settings
		case *IdentityProvider:
			c.Providers[s.Name] = s.withPreset()
		case *Route:
			c.Routes = append(c.Routes, s)
		case *Policy:
			src.Policies = append(src.Policies, policy.CedarPolicy{Name: s.Name, Cedar: s.Cedar, File: s.file})
		case *Zone:
			src.Zones = append(src.Zones, policy.Zone{Name: s.Name, Parents: s.Parents})
			if s.Editors != nil {
				c.DelegatedZones[s.Name] = s.Editors
			}
		case *Schedule:
			src.Schedules = append(src.Schedules, policy.Schedule{Name: s.Name, TimeZone: s.TimeZone, Days: s.Days,
				From: s.From, To: s.To})
		case *TemporaryGroup:
			c.TemporaryGroups[s.Name] = s
			src.Groups = slices.Concat(src.Groups, s.Requesters, s.Approvers)
		case *DeviceAuthority:
			c.DeviceAuthorities[s.Name] = s
			src.DeviceAuthorities = append(src.DeviceAuthorities, s.Name)
		case *Service:
			c.Services[s.Name] = s
			src.Services = append(src.Services, policy.Service{Name: s.Name, Groups: s.Groups})
		}
	}

	slices.SortFunc(c.Routes, func(a, b *Route) int { return strings.Compare(a.Name, b.Name) })
	c.index()

	errs = append(errs, c.checkRoutes()...)
	errs = append(errs, c.checkUsernames()...)
	errs = append(errs, c.noteAccountClaims()...)
	errs = append(errs, c.checkServices()...)
	errs = append(errs, c.checkConsole()...)
	errs = append(errs, checkEditorGroups(c)...)
	errs = append(errs, c.checkTemporary()...)
	errs = append(errs, c.noteDevices()...)
	errs = append(errs, checkDelegatedZones(c)...)

	c.known = knownRegions(c, regions)
	if len(errs) == 0 && c.shareRoutes(earlier) {
		return c, nil
	}

	var rules *policy.Set
	if earlier != nil {
		rules = earlier.Policy
	}
	src.Regions, src.AnyCase, src.Routes = c.known, c.AnyCase(), policyRoutes(c.Routes)
	set, err := rules.Recompile(src)
	if err := errors.Join(append(errs, err)...); err != nil {
		return nil, fault.Wrap(fault.Invalid, err)
	}

	c.Policy = set
	c.closeHazards(c.Routes)
	return c, nil
}

func policyRoutes(routes []*Route) []policy.Route {
	out := make([]policy.Route, 0, len(routes))
	for _, r := range routes {
		endpoint, conventional := r.mcpEndpoint()
		out = append(out, policy.Route{
			Name: r.Name, Zone: r.Zone, Sensitivity: r.Sensitivity, Regions: upstreamRegions(r), Tags: r.Tags,
			ExactPaths: r.ExactPaths, Operations: r.Operations(),
			Endpoint: endpoint, ConventionalEndpoints: conventional,
			FleetHosts: r.fleetHosts(), Allow: r.Allow, Deny: r.Deny, File: r.file, Line: r.line,
		})
	}
	return out
}

// Check returns the problems that the document has regardless of the rest of the configuration.
func (d Document) Check() error {
	_, err := Compile([]Document{d}, nil)
	return errors.Join(slices.DeleteFunc(fault.List(err),
		func(e error) bool { return fault.Is(e, fault.NotFound) })...)
}

func (c *Configuration) checkRoutes() []error {
	var errs []error
	owner := map[string]string{}    // host + path → route
	byFolded := map[string]*Route{} // like owner, but with the path normalized by policy.Fold
	claimed := map[string]*Route{}  // lowercase name in claim_headers → its route
	// framed maps a host to one of its routes, if all of the host's routes have the same frame_origins.
	framed := map[string]*Route{}
	for _, r := range c.Routes {
		for h := range r.Assertion.ClaimHeaders {
			claimed[strings.ToLower(h)] = r
		}
	}
	asserted := sync.OnceValue(func() map[*Route]HeaderSet { return AssertionHeaders(c) })

	for _, r := range c.Routes {
		for _, h := range r.Hosts {
			if c.hasOneRoute(h) && !c.Settings.ForSignIn(h) {
				continue
			}

			at := h + r.prefix()
			if port := r.TCPPort(); port != "" {
				at = h + ":" + port
			}
			if other, taken := owner[at]; taken {
				errs = append(errs, r.Ref().errorf(fault.Invalid, "%s already belongs to Route/%s. To rename a route "+
					"in one change, run \"iapmesh apply -f FILE --delete route/OLD_NAME\". To change only the name that "+
					"users see, set title", at, other))
			}
			owner[at] = r.Name
			folded := h + policy.Fold(r.prefix())
			if other := byFolded[folded]; other != nil && other.prefix() != r.prefix() &&
				!(other.ExactPaths && r.ExactPaths) {
				errs = append(errs, r.Ref().errorf(fault.Invalid, "%s is just another spelling of a path of Route/%s: "+
					"set exact_paths on both routes if their applications distinguish the two", at, other.Name))
			}
			byFolded[folded] = r
			if other := c.frameConflict(r, h, framed); other != nil {
				errs = append(errs, r.Ref().errorf(fault.Invalid,
					"frame_origins must be the same as for Route/%s, because a browser has one session cookie for %s",
					other.Name, h))
			}
			if c.Settings.ForSignIn(h) {
				errs = append(errs, r.Ref().errorf(fault.Invalid,
					"host %s is reserved for sign-in and cannot be used by a route", h))
			}
		}
		if len(r.Upstreams) == 0 && !r.AnswersItself() && (c.Settings == nil || len(c.Settings.Ingresses) == 0) {
			errs = append(errs, r.Ref().errorf(fault.NotFound, "upstreams: at least one is required, unless the "+
				"route has redirect or answer, or Settings has ingresses"))
		}
		for _, h := range r.requestHeaders() {
			name := strings.ToLower(h)
			if other := cmp.Or(claimed[name], asserted()[r].ListedBy(name)); other != nil {
				errs = append(errs, r.Ref().errorf(fault.Invalid, "header %s cannot be set: Route/%s uses it to pass "+
					"the user's identity, and both routes may point to the same application", h, other.Name))
			}
		}
		for _, p := range r.IdentityProviders {
			if c.Providers[p] == nil {
				errs = append(errs, r.Ref().errorf(fault.NotFound, "%w",
					diag.FieldError("identity_providers", ": %w", noSuch("IdentityProvider", p, c.Providers))))
			}
		}
		if len(r.IdentityProviders) > 0 && c.Settings == nil {
			errs = append(errs, diag.Missing(diag.Resource("Settings").Ref("mesh"), r.Ref().errorf(fault.NotFound,
				"the route requires sign-in: add Settings with issuer and sign_in_host")))
		}
	}
	if c.Settings == nil {
		return errs
	}
	for _, h := range slices.Concat(c.Settings.SignInTogether...) {
		if c.SignInRoute(h) == nil {
			errs = append(errs, fault.New(fault.NotFound,
				"sign_in_together: no route with identity_providers has %s among its hosts", h))
		}
	}
	return errs
}

// hasOneRoute reports whether a host is listed exactly once, and no wildcard matches it.
func (c *Configuration) hasOneRoute(host string) bool {
	matched := 0
	c.match(host, func(place) bool {
		matched++
		return matched > 1
	})
	return matched == 1 && !strings.HasPrefix(host, "*")
}

// frameConflict returns a route on host whose frame_origins differ from r's, or nil if there is none. It
// records hosts without a conflict in framed, to avoid comparing all pairs of a host's routes.
func (c *Configuration) frameConflict(r *Route, host string, framed map[string]*Route) *Route {
	if r.TCPPort() != "" || framed[host] != nil && slices.Equal(framed[host].FrameOrigins, r.FrameOrigins) {
		return nil
	}
	other := c.match(host, func(at place) bool {
		return !slices.Equal(at.route.FrameOrigins, r.FrameOrigins) && at.route.TCPPort() == ""
	})
	if other == nil {
		framed[host] = r
	}
	return other
}

func knownRegions(c *Configuration, regions []string) []string {
	known := slices.Clone(regions)
	if c.Settings != nil {
		known = append(known, c.Settings.Regions...)
	}
	for _, r := range c.Routes {
		for _, u := range r.Upstreams {
			if u.Region != "" && !slices.Contains(known, u.Region) {
				known = append(known, u.Region)
			}
		}
	}
	slices.Sort(known)
	return slices.Compact(known)
}

func upstreamRegions(r *Route) []string {
	var regions []string
	for _, u := range r.Upstreams {
		if u.Region != "" {
			regions = append(regions, u.Region)
		}
	}
	slices.Sort(regions)
	return slices.Compact(regions)
}

func (r *Route) prefix() string {
	if port := r.TCPPort(); port != "" {
		return TunnelPrefix + port
	}
	if r.Path == "" { // avoids an allocation for most routes
		return "/"
	}
	return "/" + strings.Trim(r.Path, "/")
}

func (c *Configuration) index() {
	suffixes := map[string][]place{}
	for _, r := range c.Routes {
		if r.ListsServers() {
			c.fleets[r.Name] = newFleet(r)
		}
		at := place{r, r.prefix(), policy.Fold(r.prefix())}
		for _, h := range r.Hosts {
			if suffix, ok := strings.CutPrefix(h, "*"); ok {
				suffixes[suffix] = append(suffixes[suffix], at)
			} else {
				c.table[h] = append(c.table[h], at)
			}
		}
	}

	longestFirst := func(a, b place) int { return len(b.prefix) - len(a.prefix) }
	for _, places := range c.table {
		slices.SortStableFunc(places, longestFirst)
	}
	for suffix, places := range suffixes {
		slices.SortStableFunc(places, longestFirst)
		c.wildcards = append(c.wildcards, wildcard{suffix, places})
	}
	slices.SortFunc(c.wildcards, func(a, b wildcard) int { return len(b.suffix) - len(a.suffix) })
}

// Match returns the route for a host (lowercase, without a port) and a canonical path, or nil if there is
// none. An exact host takes precedence over a wildcard. Among a host's routes, the longest prefix of whole
// path segments wins.
func (c *Configuration) Match(host, path string) *Route {
	return c.match(host, func(at place) bool { return under(path, at.prefix) })
}

// LeadsElsewhere reports whether r's application might interpret path as a path that belongs to another route
// or to no route. The route r must be the result of Match for path.
func (c *Configuration) LeadsElsewhere(r *Route, host, path string) bool {
	if r.ExactPaths {
		return false
	}
	as := policy.Fold(path)
	return c.match(host, func(at place) bool { return under(as, at.folded) }) != r
}

// PageOf checks whether path may be an alternative format of a page that belongs to another route. It returns
// that route, or nil if there is none. For example, r's application may serve /admin.json as a format of
// /admin. Users who cannot open that page must not get it through r. The path cannot simply be blocked,
// because /admin.js may be a script that other users need. The route r must be the result of Match for path.
func (c *Configuration) PageOf(r *Route, host, path string) *Route {
	as := policy.Fold(path)
	page := policy.WithoutFormat(as)
	if r.ExactPaths || page == as || as == policy.Fold(r.prefix()) {
		return nil
	}
	other := c.match(host, func(at place) bool { return under(page, at.folded) })
	if other == nil || other == r || !sameApplication(r, other) {
		return nil // the path can be another format only if one application serves both routes
	}
	return other
}

// HasRoute reports whether host has a route for which fits returns true.
func (c *Configuration) HasRoute(host string, fits func(*Route) bool) bool {
	return c.match(host, func(at place) bool { return fits(at.route) }) != nil
}

// Reaches reports whether requests to host can reach r. A route with an exact host can shadow a route with a
// wildcard.
func (c *Configuration) Reaches(host string, r *Route) bool { return c.Match(host, r.prefix()) == r }

// sameApplication reports whether one application may serve both routes. It assumes so if either route has no
// upstreams.
func sameApplication(a, b *Route) bool {
	if a.AnswersItself() || b.AnswersItself() {
		return false
	}
	if len(a.Upstreams) == 0 || len(b.Upstreams) == 0 {
		return true
	}
	return slices.ContainsFunc(a.Upstreams, func(u Upstream) bool {
		return slices.ContainsFunc(b.Upstreams,
			func(v Upstream) bool { return strings.TrimSuffix(u.URL, "/") == strings.TrimSuffix(v.URL, "/") })
	})
}

func (c *Configuration) match(host string, fits func(place) bool) *Route {
	if r := first(c.table[host], fits); r != nil {
		return r
	}
	for _, w := range c.wildcards {
		if label, ok := strings.CutSuffix(host, w.suffix); ok && label != "" && !strings.Contains(label, ".") {
			if r := first(w.places, fits); r != nil {
				return r
			}
		}
	}
	return nil
}

func first(places []place, fits func(place) bool) *Route {
	for _, at := range places {
		if fits(at) {
			return at.route
		}
	}
	return nil
}

// under reports whether path starts with the whole segments of prefix. The root prefix excludes the tunnel
// paths of TCP applications, so that a website with an exact host does not shadow the TCP routes of a
// wildcard.
func under(path, prefix string) bool {
	if prefix == "/" {
		return !strings.HasPrefix(path, TunnelPrefix)
	}
	return strings.HasPrefix(path, prefix) && (len(path) == len(prefix) || path[len(prefix)] == '/')
}

// Route returns the route with the given name, or nil if there is none.
func (c *Configuration) Route(name string) *Route {
	i, ok := slices.BinarySearchFunc(c.Routes, name,
		func(r *Route, n string) int { return strings.Compare(r.Name, n) })
	if !ok {
		return nil
	}
	return c.Routes[i]
}

// Provider returns the identity provider that a route uses for sign-in, which is the first in its list. It
// returns an error if the route has none.
func (c *Configuration) Provider(r *Route) (*IdentityProvider, error) {
	if len(r.IdentityProviders) == 0 {
		return nil, fault.New(fault.Invalid, "route %s has no identity provider", r.Name)
	}
	return c.Providers[r.IdentityProviders[0]], nil
}

// Source returns the file and line at which the route was defined, for use in messages.
func (r *Route) Source() string { return fmt.Sprintf("%s:%d", r.file, r.line) }
