package kubernetes

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
)

// probeUser has no /, so it is the subject of no user.
const probeUser = "login-check"

const maxStatus = 4 << 10 // bytes that are read of a refusal

// Probe is a probe.Func. It asks for the versions of the API, as a user without groups. A cluster tells them
// to every user, but not to strangers.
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

// mayImpersonate asks about a right that the request of each user needs, whichever users the cluster allows.
const mayImpersonate = `{"apiVersion":"authorization.k8s.io/v1","kind":"SelfSubjectAccessReview","spec":` +
	`{"resourceAttributes":{"verb":"impersonate","group":"authentication.k8s.io","resource":"userextras",` +
	`"subresource":"request-id"}}}`

// probeImpersonation finds out whether a cluster that refuses probeUser refuses all. It stores nothing.
func probeImpersonation(ctx context.Context, t *probe.Trial) error {
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, // the path is valid
		"/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", strings.NewReader(mayImpersonate))
	r.Header.Set("Content-Type", "application/json")
	res, err := t.Send(r, maxStatus)
	if err != nil {
		return err
	}
	var review struct{ Status struct{ Allowed *bool } }
	_ = json.Unmarshal(res.Body, &review) // what is no review proves nothing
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

// RefusesImpersonation reports whether a response says that the mesh may not act as the user. Its body can
// still be read.
func RefusesImpersonation(res *http.Response) bool {
	return refusesWith(res, http.StatusForbidden, "cannot impersonate")
}

// refusesWith reports whether a response has this code, and a short body with this text.
func refusesWith(res *http.Response, code int, text string) bool {
	if res.StatusCode != code || res.ContentLength <= 0 || res.ContentLength > maxStatus {
		return false
	}
	status, _ := io.ReadAll(res.Body) // the next reader meets the error again
	res.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(status), res.Body), res.Body}
	return bytes.Contains(status, []byte(text))
}
