package kubernetes

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
)

// probeUser is the user that probes impersonate. It contains no slash, so it cannot be a real user's subject.
const probeUser = "login-check"

const maxStatus = 4 << 10 // bytes to read from an error response

// Probe is a probe.Func. It requests the API versions as a user without groups. A cluster returns them to
// every authenticated user, but not to anonymous clients.
func Probe(ctx context.Context, t *probe.Trial) error {
	r, _ := http.NewRequestWithContext(ctx, http.MethodGet, "/api", nil) // the path is valid
	Impersonate(r.Header, &identity.Identity{Subject: probeUser}, nil, t.RequestID)
	res, err := t.Send(r, 0)
	switch {
	case err != nil:
		return err
	case res.Status == http.StatusOK:
		return nil
	case res.Status == http.StatusForbidden:
		return probeImpersonation(ctx, t)
	case res.Status == http.StatusUnauthorized && t.Route.Kubernetes.ProxyToken != "":
		return &probe.Failure{Cause: "it refuses the proxy's token: it answers 401 to GET /api",
			Remedy: "check token_file in the proxy's node.yaml, and that its service account exists"}
	}
	return res.Err("GET /api")
}

// mayImpersonate is a SelfSubjectAccessReview that asks whether the mesh may impersonate the request-id extra
// field. Every user's request needs that permission, regardless of which users the cluster lets the mesh
// impersonate.
const mayImpersonate = `{"apiVersion":"authorization.k8s.io/v1","kind":"SelfSubjectAccessReview","spec":` +
	`{"resourceAttributes":{"verb":"impersonate","group":"authentication.k8s.io","resource":"userextras",` +
	`"subresource":"request-id"}}}`

// probeImpersonation determines whether a cluster that refuses probeUser also refuses all other users. The
// request stores nothing in the cluster.
func probeImpersonation(ctx context.Context, t *probe.Trial) error {
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, // the path is valid
		"/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", strings.NewReader(mayImpersonate))
	r.Header.Set("Content-Type", "application/json")
	res, err := t.Send(r, maxStatus)
	if err != nil {
		return err
	}

	var review struct{ Status struct{ Allowed *bool } }
	_ = json.Unmarshal(res.Body, &review) // an unparsable body leaves the result inconclusive
	switch allowed := review.Status.Allowed; {
	case res.Status == http.StatusForbidden && bytes.Contains(res.Body, []byte("system:anonymous")):
		return &probe.Failure{Cause: "it gets no credential from the route",
			Remedy: "set Authorization in the route's secret_headers to a secret that begins with \"Bearer \""}
	case allowed != nil && !*allowed:
		return &probe.Failure{Cause: "it does not let the route's credential impersonate users",
			Remedy: "bind the ClusterRole from docs/kubernetes-access.md to the service account"}
	}
	return &probe.Unproved{Cause: "it answers 403 to GET /api as the user " + Prefix + probeUser,
		Remedy: "let the service account impersonate this user, too"}
}

// RefusesImpersonation reports whether a response says that the mesh may not impersonate the user. The body
// can still be read afterwards.
func RefusesImpersonation(res *http.Response) bool {
	return refusesWith(res, http.StatusForbidden, "cannot impersonate")
}

// refusesWith reports whether a response has the given status code and a short body that contains text.
func refusesWith(res *http.Response, code int, text string) bool {
	if res.StatusCode != code || res.ContentLength <= 0 || res.ContentLength > maxStatus {
		return false
	}
	status, _ := io.ReadAll(res.Body) // the next reader gets the same error
	res.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(status), res.Body), res.Body}
	return bytes.Contains(status, []byte(text))
}
