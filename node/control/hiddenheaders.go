package control

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/headersecret"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// headerVisibility returns which values of request_headers the caller may see.
func headerVisibility(ctx context.Context) headersecret.Visibility {
	switch {
	case belowViewer(ctx):
		return headersecret.NoValues
	case belowOwner(ctx):
		return headersecret.NoCredentials
	}
	return headersecret.AllValues
}

// withStoredHeaders returns set with each placeholder in request_headers replaced by the value that the route
// has in manifest m. An export without credentials therefore applies as unchanged. It returns Invalid for a
// placeholder that it cannot resolve, so that none is ever stored.
func (c *Controller) withStoredHeaders(
	ctx context.Context, m *iapmeshv1.Manifest, set map[resource.Ref]resource.Document,
) (map[resource.Ref]resource.Document, error) {
	hidden := map[resource.Ref]*resource.Route{}
	for ref, d := range set {
		if route, ok := d.Spec.(*resource.Route); ok && headersecret.HasPlaceholder(d.JSON) {
			hidden[ref] = route
		}
	}
	if len(hidden) == 0 {
		return set, nil
	}

	stored, err := c.documents(ctx, m, func(ref resource.Ref) bool { return hidden[ref] == nil })
	if err != nil {
		return nil, err
	}

	set = maps.Clone(set)
	for _, ref := range slices.SortedFunc(maps.Keys(hidden), resource.Ref.Compare) {
		route := *hidden[ref]
		old, _ := stored[ref].Spec.(*resource.Route)
		if route.RequestHeaders, err = resolveHeaders(ctx, &route, old); err != nil {
			return nil, err
		}
		if set[ref], err = resource.NewDocument(&route, set[ref].Source); err != nil {
			return nil, err
		}
	}
	return set, nil
}

// resolveHeaders returns a route's request_headers without placeholders. old is nil for a new route.
func resolveHeaders(ctx context.Context, route, old *resource.Route) (map[string]string, error) {
	stored := map[string]string{}
	if old != nil {
		for name, value := range old.RequestHeaders {
			stored[strings.ToLower(name)] = value
		}
	}

	headers := maps.Clone(route.RequestHeaders)
	for _, name := range slices.Sorted(maps.Keys(headers)) {
		value, current := headers[name], stored[strings.ToLower(name)]
		switch {
		case !headersecret.IsPlaceholder(value):
		case value == headersecret.Placeholder && headersecret.IsCredential(name, current),
			// An editor's export hides values that others can see, so it stands for them only for editors.
			value == headersecret.EditorPlaceholder && current != "" && belowViewer(ctx):
			headers[name] = current
		default:
			return nil, fault.About(fault.New(fault.Invalid, "%s: request_headers: %s has a placeholder for a "+
				"hidden value that the mesh cannot fill in: export the route as an owner, or use secret_headers",
				route.Ref(), name), finding.Object(route.Ref().String()))
		}
	}
	return headers, nil
}
