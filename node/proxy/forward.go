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
	"github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// forward hands the request to the application.
func (x *exchange) forward(detach func() bool) {
	if !x.addHop() {
		return
	}
	if x.in.ContentLength != 0 && x.in.GetBody == nil {
		if !x.countUpload() {
			return
		}
		// The application may answer while it still reads. HTTP/2 always can.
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

// endCall tells a program why its call is cut, and so whether it may call again. It would take a gRPC answer
// without a status for a fault of the application.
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
	case p == nil: // the application has ended it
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

// streams reports whether a request asks for something without an end.
func streams(r *http.Request) bool {
	return opensWebSocket(r) || strings.Contains(r.Header.Get("Accept"), "text/event-stream") ||
		strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
}

// rewrite makes the request that the application gets. Hop-by-hop headers have been removed already, so that
// no Connection header can name ours away.
func (x *exchange) rewrite(out *http.Request) {
	setURL(out.URL, x)
	out.Host = x.hostFor()
	trailer := x.in.Trailer
	if len(trailer) > 0 {
		stripTrailer(trailer, x.route.own)
	}
	out.Trailer = trailer // filled in when the body has been read, and stripped again then
	if out.Body != nil && out.GetBody == nil {
		body := &counted{ReadCloser: out.Body, n: &x.w.received, ended: func(err error) {
			if !errors.Is(err, io.EOF) {
				x.body.broken.Store(true)
				return // net/http may still read the trailer
			}
			x.body.read.Store(true)
			stripTrailer(trailer, x.route.own)
		}}
		if !x.req.Stream {
			body.wait, body.silent = x.route.bodyWait, x.bodyTimedOut
		}
		out.Body = body
	}

	h := out.Header
	stripIdentity(h, x.route.own)
	session.StripCookies(h)
	if x.program != nil {
		delete(h, x.program.Header)
	}
	if !x.route.kind.authorization {
		delete(h, "Authorization")
	}

	x.passTrace(h)

	values := make([]string, 0, x.route.addedHeaders()) // one allocation for all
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
	x.locate(set, x.source.forwardedFor(x.in))
	set(headerRequestID, x.req.ID)
	set(headerRegion, x.p.cfg.Region)
	set(headerHops, x.hops)
	if x.route.kind.assertion {
		x.introduce(set)
	}
	x.sendTo(h)
	x.protocol.request(x, out)
	if _, ok := h["User-Agent"]; !ok {
		h["User-Agent"] = nil // else net/http sends its own
	}
	out.Close = authenticatesConnection(h)
}

// introduce says who is calling, by the headers that the route names.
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

// setURL pins the query and the path to the bytes that came, but for the prefix that the route replaces. The
// upstream adds the rest.
func setURL(u *url.URL, x *exchange) {
	*u = url.URL{RawQuery: x.in.URL.RawQuery, ForceQuery: x.in.URL.ForceQuery}
	path, _ := target.Inside(x.req.Route, x.req.Path) // findRoute has refused what is not possible
	setPath(u, x.in.URL.Path, path)
}

// setPath makes the URL one with exactly this path; decoded is the path of the user's request.
func setPath(u *url.URL, decoded, path string) {
	if !strings.HasPrefix(path, "//") {
		u.Opaque = path
		return
	}
	// Opaque would make a URL of another host of it. EscapedPath returns RawPath wherever it is a valid encoding
	// of Path.
	u.Path, u.RawPath = decoded, path
}

// claim is what a claim header says.
func (x *exchange) claim(name string) string {
	who := &x.req.Caller.Session.Identity
	switch name {
	case "subject":
		return oneLine(who.Subject)
	case "email":
		return oneLine(who.Email)
	case "name":
		return oneLine(who.Name)
	case "user":
		if who.Email != "" {
			return oneLine(who.Email)
		}
		if provider, subject, _ := strings.Cut(who.Subject, "/"); provider != identity.ServiceProvider {
			return oneLine(subject)
		}
		return oneLine(who.Subject) // else a service would have the name of a user
	case "groups":
		var b strings.Builder
		for _, g := range x.assertion.Groups {
			if strings.Contains(g, ",") {
				continue // it would read as two, of which one is not theirs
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

// answered is called with the head of the application's answer, before any of it is passed on.
func (x *exchange) answered(res *http.Response) error {
	if res.StatusCode < http.StatusContinue { // net/http panics if it is passed on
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
	if !x.upstream.IsNode() { // which has done it
		x.outcome.Receipt = stripAnswer(res.Header)
	}
	if x.ctx.Err() != nil {
		return context.Cause(x.ctx)
	}
	if x.upstream.IsNode() { // and all this
		x.renewal, x.w.expect = nil, res.ContentLength
		return nil
	}
	x.showUser(res.Header)
	for _, own := range x.route.answers {
		if delete(res.Header, own.name); own.value != "" {
			res.Header[own.name] = []string{own.value}
		}
	}
	x.mark(res.Header)
	x.share(res.Header)
	x.setAffinityCookie(res.Header)
	x.w.expect = res.ContentLength
	return nil
}

var errEndedAtNode = fault.New(fault.Unauthenticated, "the session has ended at the other node")

// endedAtNode reports whether the session has ended at another node. This node then answers by itself: it
// learns of the end at about the same time, and would cut off the other node's answer. Also, a node of
// release 0.3 answers 401 to a request that the server may have got.
func (x *exchange) endedAtNode(res *http.Response) bool {
	return x.upstream.IsNode() && res.Header.Get(page.ResponseHeader) == sessionEnded.code
}

// shortBody is the longest response that is expected to be sent at once.
const shortBody = 64 << 10

// expectedOutcome predicts the end of the request by the head of the application's response, if that is short
// and the body of the request has been sent. Otherwise it is zero.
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

// unanswered answers where the application did not, or where its answer may not be passed on.
func (x *exchange) unanswered(err error) {
	own, _ := errors.AsType[*refusal](err)
	switch cause := x.permit.Err(); {
	case cause != nil:
		x.refuse(endedBy(cause).after(cause))
		return
	case own != nil:
		x.refuse(own.answer)
		return
	case x.body.slow.Load(): // net/http then takes the client for gone
		x.refuse(slowBody)
		return
	case x.ctx.Err() != nil:
		panic(http.ErrAbortHandler) // the client has gone; one that only stopped sending would get 200 otherwise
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
		x.logger().Warn("cannot record a decision", "error", err)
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

// endedBy is the answer to a request that lost its permission before its application answered.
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
