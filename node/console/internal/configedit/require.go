package configedit

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// Requirement is what a route, or one of its paths, requires of every request.
type Requirement struct {
	Path   string // includes all paths below it; empty for the whole route
	MFA    string // the maximum age, such as "15m"; empty to leave it unchanged
	Device string // the name of a DeviceAuthority; empty to leave it unchanged
}

// Require returns a forbid policy for MFA, one for the device, or both. Unlike a condition in an allow rule,
// a forbid cannot be bypassed by a broader rule (docs/step-up.md). A policy replaces the one that Require
// wrote earlier for the same route and path.
func Require(
	config *resource.Configuration, r *resource.Route, req Requirement,
) (policies []resource.Spec, notes []string, err error) {
	path := strings.TrimSuffix(req.Path, "/")
	if err := checkPath(config, r, path); err != nil {
		return nil, nil, err
	}

	if req.MFA != "" {
		var age policy.Duration
		if err := age.UnmarshalText([]byte(req.MFA)); err != nil {
			return nil, nil, &FieldError{"mfa", err}
		}
		limit := types.NewDuration(time.Duration(age)).MarshalCedar()
		policies = append(policies, forbidUnless(r.Name, path, "mfa",
			"context.session has mfaAge && context.session.mfaAge <= "+string(limit)))
	}
	if req.Device != "" {
		if config.DeviceAuthorities[req.Device] == nil {
			return nil, nil, invalid("device", "no DeviceAuthority is named %.60q", req.Device)
		}
		policies = append(policies, forbidUnless(r.Name, path, "device",
			"context.session.devices.contains("+quote(req.Device)+")"))
	}
	if len(policies) == 0 {
		return nil, nil, invalid("mfa", "choose MFA, a managed device, or both")
	}

	own := Requirements(config, r.Name)
	for _, p := range policies {
		if config.Document(p.Ref()).Spec != nil && !slices.Contains(own, p.Ref()) {
			return nil, nil, fault.New(fault.Invalid, "%s already exists with other rules: edit it as YAML", p.Ref())
		}
	}
	return policies, uncoveredRoutes(config, r, path), nil
}

// checkPath returns an error for a path on which the policy would have no effect.
func checkPath(config *resource.Configuration, r *resource.Route, path string) error {
	switch {
	case path == "":
		return nil
	case r.TCPPort() != "":
		return invalid("path", "only web applications have paths")
	case strings.Contains(path, " /"), strings.Contains(path, ",/"):
		return invalid("path", "enter one path, and use the form again for the next")
	case !strings.HasPrefix(path, "/") || strings.ContainsAny(path, `*?#%;\`) ||
		slices.ContainsFunc(strings.Split(path[1:], "/"),
			func(s string) bool { return strings.Trim(s, ".") == "" }):
		return invalid("path", "enter a plain path such as /admin, without wildcards, escapes or a query")
	}

	for _, host := range r.Hosts {
		switch serving := config.Match(r.Example(host), path); {
		case serving == nil:
			return invalid("path", "this route serves only paths under %s", r.Path)
		case serving.Name != r.Name:
			return invalid("path", "on %s, the route %s serves this path: add the requirement there", host,
				serving.Name)
		}
	}
	return nil
}

// uncoveredRoutes returns a note for each other route that serves part of the path.
func uncoveredRoutes(config *resource.Configuration, r *resource.Route, path string) (notes []string) {
	prefix := cmp.Or(path, strings.TrimSuffix(r.Path, "/")) + "/"
	for _, other := range config.Routes {
		if other.Name != r.Name && strings.HasPrefix(other.Path, prefix) && shareHost(r, other) {
			notes = append(notes, fmt.Sprintf("The requirement does not cover %s, which the route %s serves.",
				other.Path, other.Name))
		}
	}
	return notes
}

func shareHost(a, b *resource.Route) bool {
	return slices.ContainsFunc(a.Hosts, func(host string) bool { return slices.Contains(b.Hosts, host) })
}

func quote(text string) string { return string(types.String(text).MarshalCedar()) }

// forbidUnless builds a policy in the form that resource.RouteOfRequirement and routetext.Requirement
// recognize.
func forbidUnless(route, path, what, condition string) *resource.Policy {
	const maxPrefix = 38 // leaves room for the suffixes within the name length limit

	name := route[:min(len(route), maxPrefix)] + "-require-" + what
	if path != "" || len(route) > maxPrefix {
		name += fmt.Sprintf("-%.4x", sha256.Sum256([]byte(route+path)))
	}

	text := fmt.Sprintf("@id(%s)\nforbid (principal, action, resource == Route::%s)\n",
		quote(name), quote(route))
	if path != "" {
		text += "when { context.http.under.contains(" + quote(path) + ") }\n"
	}
	return &resource.Policy{Kind: "Policy", Name: name, Cedar: text + "unless { " + condition + " };\n"}
}

// Requirements lists the policies that contain nothing but a Requirement of this route.
func Requirements(config *resource.Configuration, route string) (refs []resource.Ref) {
	for _, d := range config.Documents() {
		if p, ok := d.Spec.(*resource.Policy); ok && resource.RouteOfRequirement(p.Cedar) == route {
			refs = append(refs, p.Ref())
		}
	}

	slices.SortFunc(refs, resource.Ref.Compare)
	return refs
}
