package access

import (
	"bytes"
	"context"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var cedarRoute = lazy.MustCompile(`\bRoute\s*::\s*"([^"\\]+)"`)

// RoutesIn is like [Mesh.Routes], but for the routes in a response of GetResources. It avoids fetching and
// compiling the other routes, on which a summary does not depend. If it cannot, it returns all routes.
func (m *Mesh) RoutesIn(ctx context.Context, selected *iapmeshv1.GetResourcesResponse) ([]Route, error) {
	p, err := m.loadPart(ctx, selected)
	if err != nil {
		return nil, err
	}
	if p == nil {
		return m.Routes(ctx)
	}

	resp, err := iapmeshv1.NewClusterServiceClient(m.API).GetStatus(ctx,
		&iapmeshv1.GetStatusRequest{Summary: true})
	if err = fault.FromStatus(err); err != nil && fault.CodeOf(err) != diag.ErrorRoleRequired {
		return nil, err
	}
	return p.routes(resp.GetStatus()), nil
}

// loadPart compiles the selected routes together with all resources of other kinds. It returns nil if the
// result might differ from the whole configuration: the configuration has changed meanwhile, the leader
// returned fewer resources, or this version cannot evaluate one of them.
func (m *Mesh) loadPart(ctx context.Context, selected *iapmeshv1.GetResourcesResponse) (*meshInfo, error) {
	var kinds []string
	for _, e := range selected.GetManifest().GetEntries() {
		if e.Kind != "Route" {
			kinds = append(kinds, e.Kind)
		}
	}

	p := &meshInfo{decoded: decode(selected)}
	if len(kinds) > 0 {
		rest, err := iapmeshv1.NewConfigServiceClient(m.API).GetResources(ctx,
			&iapmeshv1.GetResourcesRequest{Kind: strings.Join(sorted(kinds), ",")})
		if err != nil {
			return nil, fault.FromStatus(err)
		}
		if len(rest.Resources) != len(kinds) || !bytes.Equal(rest.ManifestDigest, selected.ManifestDigest) {
			return nil, nil
		}
		for _, r := range rest.Resources {
			p.decoded.Add(skew.Decode(r))
		}
	}
	if len(p.decoded.Gaps) > 0 || selected.Manifest == nil {
		return nil, nil
	}

	docs := selfContained(p.decoded.Docs)
	p.config, _ = resource.Compile(docs, skew.Regions(nil, docs)) // Routes copes with what does not compile
	if p.config == nil {
		return nil, nil
	}
	return p, nil
}

// selfContained makes a configuration compile although routes are missing. It adds a placeholder for each
// missing route that a policy names, and drops sign_in_together, which affects no policy.
func selfContained(docs []resource.Document) []resource.Document {
	out, present := slices.Clone(docs), map[string]bool{}
	var named []string
	for i, doc := range docs {
		switch spec := doc.Spec.(type) {
		case *resource.Route:
			present[spec.Name] = true
		case *resource.Settings:
			settings := *spec
			settings.SignInTogether = nil
			out[i].Spec = &settings
		case *resource.Policy:
			for _, match := range cedarRoute.Compiled().FindAllStringSubmatch(spec.Cedar, -1) {
				named = append(named, match[1])
			}
		}
	}

	for _, name := range sorted(named) {
		if !present[name] {
			out = append(out, resource.Document{Spec: &resource.Route{Kind: "Route", Name: name, Redirect: "/"}})
		}
	}
	return out
}
