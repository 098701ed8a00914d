package kubernetes

import (
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// asksFor reports whether a request asks to upgrade to this protocol and no other.
func asksFor(r *http.Request, protocol string) bool {
	asked := r.Header["Upgrade"]
	return len(asked) == 1 && strings.EqualFold(asked[0], protocol)
}

// opensSPDY reports whether a request upgrades to SPDY at a permitted path: the exec, attach or portforward
// of a pod. Anywhere else, the server might treat the streams as requests, which would bypass authorization.
// The cleaned path must equal the path that the cluster receives.
func opensSPDY(r *http.Request, path string) bool {
	if !asksFor(r, "SPDY/3.1") || path != r.URL.Path {
		return false
	}
	rest, ok := strings.CutPrefix(path, "/api/v1/namespaces/")
	parts := strings.Split(rest, "/")
	return ok && len(parts) == 4 && parts[1] == "pods" &&
		slices.Contains([]string{"exec", "attach", "portforward"}, parts[3])
}

// opensWatch reports whether a request opens a WebSocket that watches a resource without a subresource. It
// follows RequestInfoFactory in k8s.io/apiserver, which honors the watch parameter only if the path has no
// object name.
func opensWatch(r *http.Request, path string, parameter bool) bool {
	if r.Method != http.MethodGet || !asksFor(r, "websocket") || path != r.URL.Path ||
		resource.KubernetesConnection(path) != "" {
		return false
	}

	parts := strings.Split(strings.Trim(path, "/"), "/")
	switch {
	case parts[0] == "api" && len(parts) > 2: // skip /api/VERSION
		parts = parts[2:]
	case parts[0] == "apis" && len(parts) > 3: // skip /apis/GROUP/VERSION
		parts = parts[3:]
	default:
		return false
	}

	byPath := parts[0] == "watch" && len(parts) > 1 // the legacy form that old clients use
	if byPath {
		parts = parts[1:]
	}
	if parts[0] == "namespaces" && len(parts) > 2 && parts[2] != "status" && parts[2] != "finalize" {
		parts = parts[2:]
	}

	return byPath && len(parts) <= 2 || parameter && len(parts) == 1
}

// WantsUpgrade reports whether a response says that the request only lacked an Upgrade header. The body can
// still be read afterwards.
func WantsUpgrade(res *http.Response) bool {
	return refusesWith(res, http.StatusBadRequest, "Upgrade request required")
}
