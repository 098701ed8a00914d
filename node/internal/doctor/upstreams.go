package doctor

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/upstream"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxTries       = 512 // at once
	maxTriesPerURL = 4   // at once, for routes with health checks of their own
)

func tryUpstreams(ctx context.Context, targets []*proxy.Target, caller string, out *results) {
	running, byURL := make(slots, maxTries), map[string]slots{}
	for _, t := range targets {
		if byURL[t.Config.URL] == nil {
			byURL[t.Config.URL] = make(slots, maxTriesPerURL)
		}
		same := byURL[t.Config.URL]
		out.Go(func() {
			object := "upstream " + t.Config.URL + " of route " + health.Some(t.Routes)
			for _, s := range []slots{same, running} {
				if !s.take(ctx) {
					out.add(outOfTime(health.AreaUpstreams, object))
					return
				}
				defer s.free()
			}
			if t.LogIn != nil {
				out.add(tryLogins(ctx, t, object, caller)...)
			} else {
				out.add(tryUpstream(ctx, t, object))
			}
		})
	}
}

func tryUpstream(run context.Context, t *proxy.Target, object string) *iapmeshv1.Check {
	ctx, cancel := context.WithTimeout(run, answerWait)
	defer cancel()
	status, err := t.Try(ctx)
	return judgeUpstream(run, t, object, status, err)
}

func judgeUpstream(
	run context.Context, t *proxy.Target, object string, status int, err error,
) *iapmeshv1.Check {
	const area = health.AreaUpstreams
	// The deadline of a connection may pass just before the context ends.
	end, limited := run.Deadline()
	switch late, _ := errors.AsType[net.Error](err); {
	case err != nil && limited && !time.Now().Before(end):
		return outOfTime(area, object)
	case late != nil && late.Timeout() && !errors.As(err, new(*upstream.DialError)):
		return area.Finding(object, fmt.Sprintf("it does not answer within %s", answerWait),
			"check the application, and the firewall between it and the node")
	case err != nil:
		return area.Finding(object, causeOf(err), remedyFor(t, err))
	case upstream.ServesNobody(status):
		return area.Finding(object, fmt.Sprintf("it answers %d to a request for /", status),
			"check the application. If only this path fails, set health in the route")
	case status == http.StatusLoopDetected:
		return area.Finding(object, "it answers 508: requests run into a forwarding loop",
			"point the upstream at the application itself, not at the mesh")
	case status >= http.StatusInternalServerError && status != http.StatusNotImplemented:
		return area.NotChecked(object, fmt.Sprintf("it answers %d to HEAD / without a user", status),
			"set health in the route")
	case status == http.StatusBadRequest || status == http.StatusMisdirectedRequest:
		return area.NotChecked(object, fmt.Sprintf("it answers %d to HEAD /, as servers do to a wrong scheme or "+
			"host", status), "check http or https in its URL, and host in the route. Or set health in the route")
	case status != 0:
		return area.OK(object, "it answers %d to HEAD /", status)
	case t.Config.Health != "" && t.Config.Health != upstream.HealthTCP:
		return area.OK(object, "it passes its health check")
	}
	return area.OK(object, "it accepts connections")
}

// causeOf is the text of an error without the port of this one connection, so that nodes agree on it.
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
		return "start this proxy of another region, and check that the nodes can reach its mesh address " +
			"(with dial_out: that it can reach theirs)"
	case strings.HasPrefix(t.Config.URL, upstream.NodeURL):
		return "start a proxy that serves this route in the region of its upstreams"
	case errors.As(err, new(*net.DNSError)):
		return "add the name to DNS, or correct upstreams in the route"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "give the application a valid certificate, or set ca and server_name of the upstream"
	case errors.Is(err, upstream.ErrExpectsTLS), errors.As(err, new(tls.RecordHeaderError)):
		return "correct the scheme or the port in upstreams of the route"
	case errors.As(err, new(*upstream.DialError)):
		return "start the application, open the firewall for the node, or correct upstreams in the route"
	}
	return "check the application, the scheme of its URL, and health in the route"
}
