package kubernetes

import (
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// asksFor reports whether a request asks to switch to this protocol, and to no other.
func asksFor(r *http.Request, protocol string) bool {
	asked := r.Header["Upgrade"]
	return len(asked) == 1 && strings.EqualFold(asked[0], protocol)
}

// opensSPDY reports whether a request asks for SPDY where that is permitted: at the exec, attach or
// portforward of a pod. Anywhere else, the server might take the streams for requests that nobody has decided
// on. The clean path must be the one that the cluster reads.
func opensSPDY(r *http.Request, path string) bool {
	if !asksFor(r, "SPDY/3.1") || path != r.URL.Path {
		return false
	}
	rest, ok := strings.CutPrefix(path, "/api/v1/namespaces/")
	parts := strings.Split(rest, "/")
	return ok && len(parts) == 4 && parts[1] == "pods" &&
		slices.Contains([]string{"exec", "attach", "portforward"}, parts[3])
}

// opensWatch reports whether a request asks for a WebSocket that watches a resource without a subresource.
// It follows RequestInfoFactory of k8s.io/apiserver, where the parameter watch counts only without a name.
func opensWatch(r *http.Request, path string, parameter bool) bool {
	if r.Method != http.MethodGet || !asksFor(r, "websocket") || path != r.URL.Path ||
		resource.KubernetesConnection(path) != "" {
		return false
	}
	parts := strings.Split(strings.Trim(path, "/"), "/")
	switch {
	case parts[0] == "api" && len(parts) > 2: // and a version
		parts = parts[2:]
	case parts[0] == "apis" && len(parts) > 3: // and a group
		parts = parts[3:]
	default:
		return false
	}
	byPath := parts[0] == "watch" && len(parts) > 1 // as old clients write it
	if byPath {
		parts = parts[1:]
	}
	if parts[0] == "namespaces" && len(parts) > 2 && parts[2] != "status" && parts[2] != "finalize" {
		parts = parts[2:]
	}
	return byPath && len(parts) <= 2 || parameter && len(parts) == 1
}

// WantsUpgrade reports whether a response says that the request lacked nothing but its Upgrade header. Its
// body can still be read.
func WantsUpgrade(res *http.Response) bool {
	return refusesWith(res, http.StatusBadRequest, "Upgrade request required")
}
