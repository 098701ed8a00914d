package health

import (
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RouteWarning returns a warning that routes cannot be served. routes must not be empty, and its first
// element becomes the subject.
func RouteWarning(routes []string, cause string) *iapmeshv1.Warning {
	return &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_ROUTE, Subject: routes[0],
		Objects: diag.Route.Refs(routes...), Text: Routes(routes) + " cannot be served: " + cause}
}

// Routes formats route names for a message, as in "route wiki" or "routes a, b, c and 2 more".
func Routes(names []string) string { return phrase.Noun(len(names), "route") + " " + Some(names) }
