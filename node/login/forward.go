package login

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/node/internal/signin/idpevents"
	"github.com/iapmesh/iapmesh/node/internal/signin/outbox"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Identity providers send their reports to /.iapmesh/providers/<name>/… on the sign-in host. Proxies forward
// them to the leader, which verifies them itself, so a compromised proxy cannot sign users out with false
// reports.

const (
	maxPassedOn  = 1 << 20 // maximum size of a forwarded request body, in bytes
	passOnFor    = 5 * time.Second
	passOnAtOnce = 32
	retryAfter   = "Retry-After"

	// passOnEach and passOnBurst set the rate limit per client address. A provider may send all its reports
	// from a single address.
	passOnEach  = 50 * time.Millisecond
	passOnBurst = 100
)

// forwardedPaths lists the paths under a provider's name that proxies forward to Reports.
var forwardedPaths = []string{"backchannel_logout", "frontchannel_logout", "events", "scim"} // read-only

// mayAskLeader applies a per-client rate limit, so that one client cannot exhaust the leader's limit for this
// proxy.
func (v *visit) mayAskLeader() bool {
	return v.sources.Allow(ratelimit.Network(v.cfg.ClientIP(v.HTTP, v.View)).String(), v.cfg.Now())
}

// forwardReport forwards a provider's request to the leader and relays the response. If there is no leader,
// it tells the provider to retry.
func (v *visit) forwardReport(rest string) {
	name, path, _ := strings.Cut(strings.TrimPrefix(rest, "/"), "/")
	kind, _, _ := strings.Cut(path, "/")
	switch {
	case v.View.Config.Providers[name] == nil:
		http.Error(v.Writer, "there is no identity provider with this name", http.StatusNotFound)
		return
	case !slices.Contains(forwardedPaths, kind):
		http.Error(v.Writer, "there is nothing at this address", http.StatusNotFound)
		return
	case !v.mayAskLeader():
		v.Writer.Header().Set(retryAfter, idpevents.RetryAfter)
		http.Error(v.Writer, "too many requests from this address: try again later", http.StatusTooManyRequests)
		return
	}

	connection := http.NewResponseController(v.Writer)
	_ = connection.SetReadDeadline(time.Now().Add(passOnFor)) // best effort
	body, err := io.ReadAll(http.MaxBytesReader(v.Writer, v.HTTP.Body, maxPassedOn))
	_ = connection.SetReadDeadline(time.Time{})

	var long *http.MaxBytesError
	switch {
	case errors.As(err, &long):
		http.Error(v.Writer, "the request is too large", http.StatusRequestEntityTooLarge)
		return
	case err != nil:
		http.Error(v.Writer, "the request is incomplete", http.StatusBadRequest)
		return
	}

	req := &iapmeshv1.ServeProviderRequest{Method: v.HTTP.Method, Uri: rest, Header: map[string]string{},
		Body: body}
	if v.HTTP.URL.RawQuery != "" {
		req.Uri += "?" + v.HTTP.URL.RawQuery
	}
	for _, name := range []string{"Accept", "Authorization", "Content-Type", "If-Match"} {
		if value := v.HTTP.Header.Get(name); value != "" {
			req.Header[name] = value
		}
	}

	resp, err := v.askLeader(req)
	// Providers retry SCIM requests and shared signals. Browsers do not retry a logout, and neither does
	// Keycloak (ResourceAdminManager.java in its source).
	if strings.HasSuffix(kind, "_logout") && outbox.ShouldRetry(resp, err) {
		v.cfg.Outbox.RetryLogout(v.HTTP.Context(), req)
	}

	if err != nil {
		status := http.StatusServiceUnavailable
		if fault.Is(err, fault.Exhausted) {
			status = http.StatusTooManyRequests
		}
		v.quiet.WarnContext(v.HTTP.Context(), "cannot forward an identity provider's notification to the "+
			"leader; the provider must retry", "provider",
			name, "error", err)
		v.Writer.Header().Set(retryAfter, idpevents.RetryAfter)
		http.Error(v.Writer, "try again later", status)
		return
	}

	for name, value := range resp.Header {
		v.Writer.Header().Set(name, value)
	}
	v.Writer.WriteHeader(int(resp.Status))
	_, _ = v.Writer.Write(resp.Body) // fails only if the client has disconnected
}

func (v *visit) askLeader(req *iapmeshv1.ServeProviderRequest) (*iapmeshv1.ServeProviderResponse, error) {
	select {
	case v.forwarding <- struct{}{}:
		defer func() { <-v.forwarding }()
	default:
		return nil, fault.New(fault.Exhausted, "%d requests of identity providers are under way", passOnAtOnce)
	}
	ctx, cancel := context.WithTimeout(v.HTTP.Context(), passOnFor)
	defer cancel()
	return v.cfg.Leader.ServeProvider(ctx, req)
}
