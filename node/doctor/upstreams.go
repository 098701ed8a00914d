package doctor

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxTries       = 512 // concurrent upstream checks
	maxTriesPerURL = 4   // concurrent checks for routes and hosts that share an upstream
)

func tryUpstreams(ctx context.Context, targets []*proxy.Target, caller string, out *results) {
	running, byURL := make(slots, maxTries), map[string][]*proxy.Target{}
	for _, t := range targets {
		byURL[t.Config.URL] = append(byURL[t.Config.URL], t)
	}
	for _, same := range byURL {
		out.Go(func() { out.add(tryURL(ctx, same, running, caller)...) })
	}
}

// tryURL checks the targets that share one URL. An unreachable address is a single finding for all its
// routes. Any other result is reported per route.
func tryURL(ctx context.Context, targets []*proxy.Target, running slots, caller string) []*iapmeshv1.Check {
	results, errs := make([][]*iapmeshv1.Check, len(targets)), make([]error, len(targets))
	atOnce := make(slots, maxTriesPerURL)
	// Unreachable maps an upstream.Config to the index of the target that failed to connect, so that other
	// routes need not wait for the same failure.
	var unreachable sync.Map
	var tries sync.WaitGroup
	for i, t := range targets {
		tries.Go(func() {
			for _, s := range []slots{atOnce, running} {
				if !s.take(ctx) {
					results[i] = append(results[i], outOfTime(health.AreaUpstreams, health.About(diag.CheckUpstream, "")))
					return
				}
				defer s.free()
			}

			connection := t.Config
			connection.HealthOf = ""
			known, found := unreachable.Load(connection)
			if found {
				results[i], errs[i] = results[known.(int)], errs[known.(int)]
				return
			}

			results[i], errs[i] = tryTarget(ctx, t, caller)
			if errors.As(errs[i], new(*upstream.DialError)) {
				unreachable.Store(connection, i)
			}
		})
	}
	tries.Wait()

	type result struct{ check, route string }
	checks, routes := map[result]*iapmeshv1.Check{}, map[result][]string{}
	for i, t := range targets {
		for _, c := range results[i] {
			key := result{c.String(), t.Routes[0]}
			if errors.As(errs[i], new(*upstream.DialError)) {
				key.route = ""
			}
			checks[key], routes[key] = c, slices.Compact(append(routes[key], t.Routes...))
		}
	}
	url := targets[0].Config.URL
	what := "upstream " + url + " of route "
	if targets[0].Config.Node != "" {
		what = "the link to proxy " + strings.TrimPrefix(url, upstream.NodeURL) + ", for route "
	} else if strings.HasPrefix(url, upstream.NodeURL) { // the placeholder for a region without a proxy
		what = "the upstreams of route "
	}
	for key, c := range checks {
		c.Object = health.Clip(what + health.Some(routes[key]))
		c.Objects = append(diag.Route.Refs(routes[key]...), diag.Upstream.Ref(strings.TrimSuffix(url, "/")))
	}
	return slices.Collect(maps.Values(checks))
}

// tryTarget checks one target. It returns checks without an object, and the error from Target.Try. If the
// mesh logs in to the server, the result is OK only if the login succeeds.
func tryTarget(run context.Context, t *proxy.Target, caller string) ([]*iapmeshv1.Check, error) {
	if t.LogIn == nil || t.Config.Health != "" {
		ctx, cancel := context.WithTimeout(run, answerWait)
		defer cancel()
		status, err := t.Try(ctx)
		c := judgeUpstream(run, t, status, err)
		if t.LogIn == nil || c.Result != iapmeshv1.CheckResult_CHECK_RESULT_OK {
			return []*iapmeshv1.Check{c}, err
		}
	}
	return tryLogins(run, t, caller), nil
}

func judgeUpstream(run context.Context, t *proxy.Target, status int, err error) *iapmeshv1.Check {
	const area = health.AreaUpstreams
	object := health.About(diag.CheckUpstream, "")
	// Compare with the deadline instead of run.Err, because a connection may time out just before the context
	// does.
	end, limited := run.Deadline()
	late, _ := errors.AsType[net.Error](err)
	finding, _ := errors.AsType[*healthcheck.Finding](err)
	inconclusive, _ := errors.AsType[*healthcheck.Inconclusive](err)

	switch {
	case healthcheck.IsMisconfigured(err):
		return area.Finding(health.About(diag.CheckUpstreamSetup, ""), err.Error(), finding.Remedy)
	case finding != nil:
		return area.Finding(object, err.Error(), finding.Remedy)
	case inconclusive != nil:
		return area.NotChecked(object, err.Error(), inconclusive.Remedy)
	case err != nil && limited && !time.Now().Before(end):
		return outOfTime(area, object)
	case late != nil && late.Timeout() && !errors.As(err, new(*upstream.DialError)):
		return area.Finding(object, fmt.Sprintf("it did not respond within %s", answerWait),
			"check the application, and the firewall between it and the node")
	case err != nil:
		return area.Finding(object, causeOf(err), remedyFor(t, err))
	case status == http.StatusLoopDetected:
		return area.Finding(object, "it returns 508: requests are caught in a forwarding loop",
			"point the upstream at the application itself, not at the mesh")
	case status >= http.StatusInternalServerError && status != http.StatusNotImplemented:
		return area.NotChecked(object, fmt.Sprintf("it returns %d to an unauthenticated request", status),
			"configure a health check (health) in the route")
	case status == http.StatusBadRequest:
		return area.NotChecked(object,
			fmt.Sprintf("it returns %d, which often means a wrong scheme or host", status),
			"check the URL's scheme (http or https) and the route's host field, or configure a health check "+
				"(health) in the route")
	case status != 0:
		return area.OK(object, "it returns %d to an unauthenticated request", status)
	case t.Config.Health != "" && t.Config.Health != upstream.HealthTCP:
		return area.OK(object, "it passes its health check")
	}
	return area.OK(object, "it accepts connections")
}

// causeOf returns an error's message without the connection's source address, so that all nodes report the
// same text.
func causeOf(err error) string {
	text := err.Error()
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Source != nil {
		text = strings.Replace(text, op.Source.String()+"->", "", 1)
	}
	return text
}

func remedyFor(t *proxy.Target, err error) string {
	switch {
	case t.Config.Node != "":
		return "check the network path to that proxy's mesh address (or, with dial_out, from that proxy), and " +
			"that the proxy is running"
	case strings.HasPrefix(t.Config.URL, upstream.NodeURL):
		return "start a proxy that serves this route in the region of its upstreams"
	case errors.As(err, new(*net.DNSError)):
		return "add the name to DNS, or correct the route's upstreams"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "give the application a valid certificate, or set the upstream's ca and server_name"
	case errors.Is(err, upstream.ErrExpectsTLS), errors.As(err, new(tls.RecordHeaderError)):
		return "correct the scheme or port in the route's upstreams"
	case errors.As(err, new(*upstream.DialError)):
		return "start the application, allow the node through the firewall, or correct the route's upstreams"
	}
	return "check the application, its URL scheme, and the route's health check"
}
