package resource

import (
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Kubernetes marks a route as leading to a cluster's API server, where the proxy impersonates the caller.
type Kubernetes struct {
	// ProxyToken names an entry of kubernetes_tokens in the node.yaml of the proxies in the cluster. They send
	// that token instead of a secret stored in the mesh.
	ProxyToken string `json:"proxy_token,omitempty" yaml:"proxy_token"`
}

// KubernetesConnection returns exec, attach, portforward or proxy if a Kubernetes API path connects the
// client to a pod, service or node, and "" otherwise. The path must be decoded and clean. The parsing follows
// RequestInfoFactory in k8s.io/apiserver.
func KubernetesConnection(path string) string {
	parts := strings.Split(strings.ToLower(strings.Trim(path, "/")), "/")
	switch {
	case parts[0] == "api" && len(parts) > 2: // /api/VERSION
		parts = parts[2:]
	case parts[0] == "apis" && len(parts) > 3: // /apis/GROUP/VERSION
		parts = parts[3:]
	default:
		return ""
	}

	if parts[0] == "proxy" { // the form used by old Kubernetes releases
		return parts[0]
	}
	if parts[0] == "namespaces" && len(parts) > 2 {
		parts = parts[2:]
	}
	if len(parts) > 2 && slices.Contains([]string{"exec", "attach", "portforward", "proxy"}, parts[2]) {
		return parts[2]
	}
	return ""
}

// KubernetesMethod returns the method that policies see for a Kubernetes request. A request that opens a
// connection uses GET but can change anything, so it counts as POST.
func KubernetesMethod(method, path string) string {
	if KubernetesConnection(path) != "" {
		return KubernetesConnectionMethod(method)
	}
	return method
}

// KubernetesConnectionMethod is like KubernetesMethod, but for a request that is known to open a connection.
func KubernetesConnectionMethod(method string) string {
	if method == http.MethodGet || method == http.MethodHead || method == http.MethodOptions {
		return http.MethodPost
	}
	return method
}

func (r *Route) validateKubernetes(p *problems) {
	if r.Kubernetes == nil {
		return
	}

	if len(r.Upstreams) == 0 {
		p.at("kubernetes", ": the API server must be in upstreams, because an ingress cannot forward this route")
	}
	r.validateProxyToken(p)
	if r.MCP != nil {
		p.at("kubernetes", " and mcp are mutually exclusive")
	}

	if strings.Trim(r.Path, "/") != "" || r.UpstreamPath != "" {
		p.at("path", " and upstream_path: cannot be used with kubernetes: give each cluster its own host")
	}
	if len(r.claimHeaderNames()) > 0 || r.Assertion.RecipientGroup != "" {
		p.at("assertion", ": only groups can be set with kubernetes, because the cluster does not receive "+
			"an assertion")
	}
	for _, headers := range []map[string]string{r.RequestHeaders, r.SecretHeaders} {
		for _, h := range slices.Sorted(maps.Keys(headers)) {
			if strings.HasPrefix(string(identity.FoldHeader(new([128]byte), h)), "impersonate-") {
				p.add("header %.60q: cannot be used with kubernetes, which sets the Impersonate-* headers itself", h)
			}
		}
	}
}

func (r *Route) validateProxyToken(p *problems) {
	if r.Kubernetes.ProxyToken == "" {
		return
	}
	*p = append(*p, validName("kubernetes.proxy_token", r.Kubernetes.ProxyToken))

	for i, u := range r.Upstreams {
		if !strings.HasPrefix(u.URL, "https://") || u.Region == "" {
			p.at(element("upstreams", i), ": kubernetes.proxy_token requires an https:// URL and the region of the "+
				"proxies that have the token")
		}
		if u.CA != "" || u.ServerName != "" || u.ClientCertificate.Secret != "" {
			p.at(element("upstreams", i), ": ca, server_name and client_certificate cannot be used with "+
				"kubernetes.proxy_token: the connection is configured in the proxies' node.yaml")
		}
	}

	for _, headers := range []map[string]string{r.RequestHeaders, r.SecretHeaders} {
		for h := range headers {
			if strings.EqualFold(h, "Authorization") {
				p.add("header Authorization: cannot be used with kubernetes.proxy_token, which sets it")
			}
		}
	}
}
