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
	"github.com/iapmesh/iapmesh/node/signin/idpevents"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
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

	// scimRetryAfter is the Retry-After of a SCIM request that needs the leader, in seconds. Okta retries only
	// ten times, and a search cannot be queued.
	scimRetryAfter = "120"
)

// forwardedPaths lists the paths under a provider's name that proxies forward to Reports.
var forwardedPaths = []string{"backchannel_logout", "frontchannel_logout", "events", "scim"} // read-only

// mayAskLeader applies a per-client rate limit, so that one client cannot exhaust the leader's limit for this
// proxy.
func (v *visit) mayAskLeader() bool {
	return v.sources.Allow(ratelimit.Network(v.cfg.ClientIP(v.HTTP, v.View)).String(), v.cfg.Now())
}

// forwardReport forwards a provider's request to the leader and relays the response. If there is no leader,
// it queues the request, because not every provider retries. It still tells the provider to retry, because
// no session has ended yet, and the queue can be lost with this node.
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

	if kind == "frontchannel_logout" {
		v.evictPages()
	}

	resp, err := v.askLeader(req)
	switch {
	case strings.HasSuffix(kind, "_logout"):
		if outbox.ShouldRetry(resp, err) {
			v.cfg.Outbox.RetryLogout(v.HTTP.Context(), req)
		}
	// A 429 from the leader is not queued: it limits how many sessions a provider can end by mistake.
	case err != nil || resp.Status == http.StatusServiceUnavailable:
		if answered := v.standInForLeader(req); answered {
			return
		}
		if err == nil && kind == "scim" {
			err = fault.New(fault.Unavailable, "the leader responded: %.300s", resp.Body)
		}
	}

	if err != nil {
		v.askToRetry(name, kind, err)
		return
	}

	for name, value := range resp.Header {
		v.Writer.Header().Set(name, value)
	}
	v.Writer.WriteHeader(int(resp.Status))
	_, _ = v.Writer.Write(resp.Body) // fails only if the client has disconnected
}

// standInForLeader answers a SCIM request or a shared signal if that needs no leader, and reports whether it
// did. Otherwise it queues the request, unless the request only reads.
func (v *visit) standInForLeader(req *iapmeshv1.ServeProviderRequest) (answered bool) {
	// The provider may have stopped waiting by now.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(v.HTTP.Context()), passOnFor)
	defer cancel()

	switch progress := v.standby.Serve(ctx, v.Writer, req); {
	case progress == idpevents.Answered:
		return true
	case req.Method == http.MethodGet:
	case progress == idpevents.Verified:
		v.cfg.Outbox.RetryReport(ctx, req)
	default:
		v.cfg.Outbox.RetryLogout(ctx, req)
	}
	return false
}

// askToRetry responds to a provider whose request the leader could not handle.
func (v *visit) askToRetry(provider, kind string, err error) {
	v.quiet.WarnContext(v.HTTP.Context(), "cannot forward an identity provider's notification to the leader",
		"provider", provider, "error", err)

	status, after := http.StatusServiceUnavailable, idpevents.RetryAfter
	switch {
	case fault.Is(err, fault.Exhausted):
		status = http.StatusTooManyRequests
	case kind == "scim": // Okta retries only after 429
		status, after = http.StatusTooManyRequests, scimRetryAfter
	}
	v.Writer.Header().Set(retryAfter, after)
	http.Error(v.Writer, "try again later", status)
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
