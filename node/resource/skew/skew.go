// Package skew handles version skew between a client and a newer mesh, whose stored resources can have
// fields, values and kinds that the client does not know.
//
// It is only for resources that the leader has accepted. Nodes and users' files use the strict decoders of
// package resource. A result that a [Gap] affects must not be reported as a fact, and a partly decoded
// resource must never be written back.
package skew

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Advice tells the user how to resolve a gap.
const Advice = "Use the iapmesh version that the mesh runs."

// Gap is a part of the stored configuration that this version cannot evaluate.
type Gap struct {
	Ref resource.Ref // zero if the configuration does not compile, and no single resource is the cause

	cause error
	hosts []string // the route's hosts, if the resource is a route
}

// Name returns the name of the affected resource, such as "Route/wiki", or "the configuration" if there is
// none.
func (g *Gap) Name() string {
	if g.Ref == (resource.Ref{}) {
		return "the configuration"
	}
	return g.Ref.String()
}

// String describes the resource and its first problem.
func (g *Gap) String() string {
	return fmt.Sprintf("this version cannot evaluate %s (%v)", g.Name(), fault.List(g.cause)[0])
}

// Affects reports whether the gap can change a decision for one of the hosts, which may be wildcards. A route
// affects its own hosts, and any other resource affects all hosts.
func (g *Gap) Affects(hosts ...string) bool {
	return len(g.hosts) == 0 || g.Hides(hosts...)
}

// Hides reports whether the gap removes the rules for any of the hosts, so that a decision cannot even be
// estimated.
func (g *Gap) Hides(hosts ...string) bool {
	covers := func(pattern, host string) bool {
		_, parent, _ := strings.Cut(host, ".")
		return pattern == host || pattern == "*."+parent
	}

	return g.Ref == (resource.Ref{}) || slices.ContainsFunc(g.hosts, func(own string) bool {
		return slices.ContainsFunc(hosts, func(host string) bool { return covers(own, host) || covers(host, own) })
	})
}

// Decode decodes a stored resource. If it returns a gap, the document is only a placeholder to which other
// resources can refer, and has no Spec if the kind is unknown.
func Decode(r *iapmeshv1.Resource) (resource.Document, *Gap) {
	ref := resource.Ref{Kind: r.Kind, Name: r.Name}
	doc, err := resource.FromJSON(ref, r.Spec, r.Source)
	if err != nil {
		return placeholder(ref, r.Spec, err)
	}
	return doc, nil
}

// placeholder decodes the known fields of a resource, except for its access rules: a rule that has lost a
// condition would allow too much.
func placeholder(ref resource.Ref, stored []byte, cause error) (resource.Document, *Gap) {
	gap := &Gap{Ref: ref, cause: cause}

	var fields map[string]json.RawMessage
	spec, err := resource.NewSpec(ref.Kind)
	if err != nil || ref.Kind == "Policy" || json.Unmarshal(stored, &fields) != nil {
		return resource.Document{}, gap
	}

	// Fields are decoded one by one, because the decoder can stop at a value in an unknown format.
	for name, value := range fields {
		_ = json.Unmarshal(fmt.Appendf(nil, "{%q:%s}", name, value), spec) // the gap reports the problem
	}
	if route, ok := spec.(*resource.Route); ok {
		route.Allow, route.Deny, gap.hosts = nil, nil, route.Hosts
	}

	// The hash differs from the stored resource's hash, so that no cache confuses the two.
	return resource.Document{Spec: spec, JSON: stored, Hash: sha256.Sum256(stored)}, gap
}
