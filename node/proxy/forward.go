package proxy

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// forward sends the request to the application and relays the response.
func (x *exchange) forward(detach func() bool) {
	if !x.addHop() {
		return
	}

	if x.in.ContentLength != 0 && x.in.GetBody == nil {
		if !x.countUpload() {
			return
		}
		// The application may respond while it is still reading the body. HTTP/2 always allows this.
		x.body.duplex = true
		_ = http.NewResponseController(x.w.ResponseWriter).EnableFullDuplex()
		defer x.endBody()
	}

	if x.isTunnel() {
		x.connect(x.ctx)
	} else {
		defer x.endCall()
		x.relay(x.ctx)
	}

	if x.accepted != nil {
		x.outlive(detach)
	}
}

// endCall tells a client why its call was aborted, so that it knows whether to retry. A gRPC client would
// treat a response without a status as an application failure.
func (x *exchange) endCall() {
	if !x.w.began.Load() {
		return
	}

	grpc := x.in.ProtoMajor == 2 && isGRPC(x.w.Header())
	own, finishes := x.protocol.(finisher)
	if !grpc && !finishes {
		return
	}

	cause := x.permit.Err()
	if cause == nil && (!grpc || !x.pastGRPCDeadline()) {
		return
	}

	switch p := recover(); {
	case p == nil: // the application finished the response
	case p != http.ErrAbortHandler: //nolint:errorlint // net/http compares it so, too
		panic(p)
	case cause == nil:
		x.w.Header().Set(http.TrailerPrefix+"Grpc-Status", strconv.Itoa(int(deadlineExceeded.grpc)))
	case grpc:
		h := x.w.Header()
		h.Set(http.TrailerPrefix+"Grpc-Status", strconv.Itoa(int(fault.KindOf(cause).Code())))
		h.Set(http.TrailerPrefix+"Grpc-Message", endedBy(cause).code)
	case !own.finish(x, endedBy(cause).final(x.req.Method)):
		panic(p)
	}
}

// streams reports whether r requests a long-lived stream: a WebSocket, server-sent events or gRPC.
func streams(r *http.Request) bool {
	return opensWebSocket(r) || strings.Contains(r.Header.Get("Accept"), "text/event-stream") ||
		strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
}

// rewrite turns out into the request that the application receives. Hop-by-hop headers have already been
// removed, so a client cannot strip the proxy's headers by listing them in Connection.
func (x *exchange) rewrite(out *http.Request) {
	setURL(out.URL, x)
	out.Host = x.hostFor()

	trailer := x.in.Trailer
	if len(trailer) > 0 {
		stripTrailer(trailer, x.ownHeaders())
	}
	out.Trailer = trailer // populated once the body has been read, and then stripped again

	if out.Body != nil && out.GetBody == nil {
		body := &counted{ReadCloser: out.Body, n: &x.w.received, ended: func(err error) {
			if !errors.Is(err, io.EOF) {
				x.body.broken.Store(true)
				return // net/http may still read the trailer
			}
			x.body.read.Store(true)
			stripTrailer(trailer, x.ownHeaders())
		}}
		if !x.req.Stream {
			body.wait, body.silent = x.route.bodyWait, x.bodyTimedOut
		}
		out.Body = body
	}

	h := out.Header
	stripIdentity(h, x.ownHeaders())
	session.StripCookies(h)
	if x.program != nil {
		delete(h, x.program.Header)
	}
	if !x.route.kind.authorization {
		delete(h, "Authorization")
	}

	x.passTrace(h)

	values := make([]string, 0, x.route.addedHeaders()) // one allocation for all values
	set := func(name, value string) {
		values = append(values, value)
		h[name] = values[len(values)-1 : len(values) : len(values)]
	}
	for _, own := range x.route.requests {
		set(own.name, own.value)
	}
	for _, own := range x.secrets {
		set(own.name, own.value)
	}
	x.setForwarded(set, x.source.forwardedFor(x.in))
	set(headerRequestID, x.req.ID)
	set(headerRegion, x.p.cfg.Region)
	set(headerHops, x.hops)
	if x.route.kind.assertion {
		x.introduce(set)
	}
	x.setDestination(h)
	x.protocol.request(x, out)
	if _, ok := h["User-Agent"]; !ok {
		h["User-Agent"] = nil // otherwise net/http sends its default
	}
	out.Close = authenticatesConnection(h)
}

// introduce sets the assertion and claim headers that identify the caller, as configured in the route.
func (x *exchange) introduce(set func(name, value string)) {
	if x.req.Caller.Session == nil {
		return
	}
	for _, name := range x.route.assertions {
		set(name, x.assertion.Token)
	}
	for _, c := range x.route.claims {
		if value := x.claim(c.claim); value != "" {
			set(c.name, value)
		}
	}
}

// setURL sets the path and query of u to exactly the bytes received, except for the prefix that the route
// replaces. The upstream fills in the rest of the URL.
func setURL(u *url.URL, x *exchange) {
	*u = url.URL{RawQuery: x.in.URL.RawQuery, ForceQuery: x.in.URL.ForceQuery}
	// findRoute has already rejected paths for which this fails.
	path, _ := target.Inside(x.req.Route, x.req.Path)
	setPath(u, x.in.URL.Path, path)
}

// setPath sets the encoded path of u to exactly path. The decoded argument is the decoded path of the user's
// request.
func setPath(u *url.URL, decoded, path string) {
	if !strings.HasPrefix(path, "//") {
		u.Opaque = path
		return
	}
	// In Opaque, a leading "//" would be read as a host. Use RawPath, which EscapedPath returns whenever it is
	// a valid encoding of Path.
	u.Path, u.RawPath = decoded, path
}

// claim returns the header value for the named claim.
func (x *exchange) claim(name string) string {
	who := &x.req.Caller.Session.Identity
	switch name {
	case "subject":
		return oneLine(who.Subject)
	case "email":
		return oneLine(who.Email)
	case "name":
		return oneLine(who.Name)
	case "username":
		username, _ := x.req.View.Config.UsernameAt(x.req.Route, who) // the gate refuses a user without one
		return username
	case "user":
		if who.Email != "" {
			return oneLine(who.Email)
		}

		// A subject is unique only within its provider, and a service could have the same name as a user.
		provider, subject, _ := strings.Cut(who.Subject, "/")
		if provider == identity.ServiceProvider || len(x.req.Route.IdentityProviders) > 1 {
			return oneLine(who.Subject)
		}
		return oneLine(subject)
	case "groups":
		var b strings.Builder
		for _, g := range x.assertion.Groups {
			if strings.Contains(g, ",") {
				continue // it would be parsed as two groups, granting one that the user is not in
			}
			if b.Len() > 0 {
				b.WriteByte(',')
			}
			b.WriteString(g)
		}
		return oneLine(b.String())
	}
	return ""
}

// answered checks and rewrites the application's response headers before any of the response is forwarded.
func (x *exchange) answered(res *http.Response) error {
	if res.StatusCode < http.StatusContinue { // forwarding such a status makes net/http panic
		return fault.New(fault.Unavailable, "the application answered with status %d, which is not valid",
			res.StatusCode)
	}
	if res.StatusCode == http.StatusSwitchingProtocols && (res.Request.Header["Upgrade"] == nil ||
		!strings.EqualFold(res.Header.Get("Upgrade"), res.Request.Header.Get("Upgrade"))) {
		return fault.New(fault.Unavailable, "the application switched protocols without a request to do so")
	}

	if x.endedAtNode(res) {
		return errEndedAtNode
	}
	if err := x.checkLoop(res); err != nil {
		return err
	}
	if err := x.checkLogin(res); err != nil {
		return err
	}

	if err := x.protocol.response(x, res); err != nil {
		return err
	}

	if !x.upstream.IsNode() { // another node has already stripped its response
		x.outcome.Receipt = stripAnswer(res.Header)
	}
	if x.ctx.Err() != nil {
		return context.Cause(x.ctx)
	}
	if x.upstream.IsNode() { // the other node has already done everything below
		x.renewal, x.w.expect = nil, res.ContentLength
		return nil
	}

	x.rewriteURLs(res.Header)
	for _, own := range x.route.answers {
		delete(res.Header, own.name)
		if own.value != "" {
			res.Header[own.name] = []string{own.value}
		}
	}

	x.mark(res.Header)
	x.setCORS(res.Header)
	x.setAffinityCookie(res.Header)
	x.w.expect = res.ContentLength
	return nil
}

var errEndedAtNode = fault.New(fault.Unauthenticated, "the session has ended at the other node")

// endedAtNode reports whether another node responded that the session has ended. This node then writes its
// own response, because it learns of the ended session at about the same time and would cut off the other
// node's response.
func (x *exchange) endedAtNode(res *http.Response) bool {
	return x.upstream.IsNode() && res.Header.Get(page.ResponseHeader) == sessionEnded.code
}

// shortBody is the size of the largest response body that is expected to be sent without delay.
const shortBody = 64 << 10

// expectedOutcome predicts the request's outcome from the application's response headers. It returns the zero
// Outcome unless the response is short and the whole request body has been sent.
func (x *exchange) expectedOutcome(res *http.Response) gate.Outcome {
	length := res.ContentLength
	if x.in.Method == http.MethodHead {
		length = 0
	}
	if x.req.Stream || length < 0 || length > shortBody || x.w.received.Load() != x.in.ContentLength {
		return gate.Outcome{}
	}
	return x.outcomeAt(x.p.cfg.Now(), res.StatusCode, length)
}

// unanswered writes an error response when the application did not respond, or when its response must not be
// forwarded.
func (x *exchange) unanswered(err error) {
	own, _ := errors.AsType[*refusal](err)
	switch cause := x.permit.Err(); {
	case cause != nil:
		x.refuse(endedBy(cause).after(cause))
		return
	case own != nil:
		x.refuse(own.answer)
		return
	// Check for a stalled body before x.ctx, because net/http treats a client whose read timed out as
	// disconnected.
	case x.body.slow.Load():
		x.refuse(slowBody)
		return
	case x.ctx.Err() != nil:
		// The client is gone. Abort the response, because a client that only half-closed its connection would
		// otherwise get a 200.
		panic(http.ErrAbortHandler)
	case x.body.broken.Load():
		x.refuse(badRequest.because(fault.New(fault.Invalid,
			"body: it is incomplete, or not valid HTTP")))
		return
	case errors.Is(err, errEndedAtNode):
		x.refuse(sessionEnded.after(err))
		return
	case errors.Is(err, errLoginRefused):
		x.refuse(loginRefused.after(err))
		return
	case errors.Is(err, gate.ErrNotRecorded):
		x.logger().Warn("cannot write the audit record of an access decision; refusing the request", "error", err)
		x.refuse(notRecorded)
		return
	case x.pastGRPCDeadline() && !upstream.Unreached(err):
		x.refuse(deadlineExceeded.after(err))
		return
	}

	reason, a := "error", badGateway
	if upstream.NoNode(err) {
		a = siteOffline
	}
	a.elsewhere = upstream.Unreached(err) && x.pinned == nil

	var timeout net.Error
	switch {
	case errors.As(err, new(*upstream.DialError)):
		reason = "dial"
	case errors.As(err, &timeout) && timeout.Timeout():
		reason, a = "timeout", gatewayTimeout
	}
	a.onTheWay = x.goesToNode() && !upstream.Unreached(err)

	x.p.metrics.upstream.WithLabelValues(x.req.Route.Name, reason).Inc()
	x.logger().Warn("the application did not answer", "error", err)

	switch unreached := upstream.Unreached(err); {
	case unreached && x.pinned != nil:
		a = *x.unpinned
	case !unreached && x.handedOver && !onlyReads(x.req.Method):
		a.text += " It may have carried out the request."
	}
	x.refuse(a.after(err))
}

// endedBy returns the answer for a request that lost its permit before the application responded.
func endedBy(cause error) answer {
	if e, ok := errors.AsType[*gate.EndedError](cause); ok {
		return answer{status: http.StatusForbidden, code: ended.code, title: ended.title,
			text: "An administrator has ended it: " + e.Reason}
	}
	if errors.Is(cause, errUploadShed) {
		return uploadShed
	}
	switch fault.KindOf(cause) {
	case fault.Unauthenticated:
		return sessionEnded
	case fault.Denied:
		return denied
	case fault.NotFound:
		return notFound
	}
	return ended
}
