package proxy

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/oauth"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/policy"
)

// For a cross-region call, both nodes parse the call, authorize it and filter its response. Only the node
// that connects to the server translates session IDs.

func mcpKind() protocolKind {
	return protocolKind{
		name: "mcp",
		// The MCP specification requires checking Origin, and forbids forwarding any client token.
		rules:    rules{assertion: true, impersonation: true, outlivesToken: true},
		begin:    beginMCP,
		probe:    (*Proxy).probeMCP,
		sessions: true,
	}
}

// mcpCall is a request to an MCP server. It implements protocol, releaser and finisher.
type mcpCall struct {
	mcp.Call
	wasRead bool         // the body was read, so an error can be sent as JSON-RPC
	refusal *refusal     // if set, the call is denied regardless of policy
	session mcp.Session  // zero unless this node connects to the upstream that holds the session
	outcome *mcp.Outcome // nil unless there is a response to a tool call
	written bool         // recordArguments has already run

	// lookupErr is set if the call reads an MCP app page and the tool that the page belongs to could not be
	// determined.
	lookupErr error
}

var (
	_ releaser = (*mcpCall)(nil)
	_ finisher = (*mcpCall)(nil)
)

var (
	badCall    = answer{code: "bad_call", title: "This request is not valid"} // mcp.Read sets the status
	mcpSession = answer{status: http.StatusNotFound, code: "unknown_session", title: "The MCP session has ended",
		text: "Connect again."}

	errNoHandOff = fault.New(fault.Unavailable, "this node cannot open the key for MCP sessions")
	errNoSession = fault.New(fault.NotFound,
		"the MCP session is not one of this caller and route, or its upstream is gone")
)

// beginMCP starts an MCP call and removes the mesh's cookies from it. Any web page can make a browser send
// those cookies, so they do not show that the user authorized the call.
func beginMCP(x *exchange) (protocol, error) {
	session.StripCookies(x.in.Header)
	return &mcpCall{}, nil
}

// read parses the call. It defers any refusal to check, so that a caller without access learns nothing but
// the denial, and every refusal gets an audit record.
func (c *mcpCall) read(x *exchange) {
	limit := mcp.MaxBody
	if x.req.Caller.Session == nil {
		limit = mcp.MaxAnonymousBody
	}
	late := time.AfterFunc(x.route.bodyWait, x.bodyTimedOut)
	call, err := mcp.Read(x.in, limit, x.quota.Reserve)
	late.Stop()
	c.Call, c.wasRead = call, true

	x.req.Stream = x.req.Stream && call.Listens()
	x.req.Op = policy.Operation{Tool: call.Tool, NotMCP: mcp.IsPlainHTTP(x.in)}
	if call.Accompanies {
		x.req.Op, x.req.Unless = policy.Operation{}, x.req.Op
	}
	c.describe(x)

	if err != nil {
		a := badCall.because(err)
		a.status = err.Status
		if errors.Is(err, gate.ErrTooManyBytes) {
			a = tooManyBytes
		}
		c.refusal = &refusal{a}
		if call.Body == nil && x.in.ContentLength != 0 { // the response must not wait for the rest of the body
			x.dropBody()
			_ = http.NewResponseController(x.w.ResponseWriter).SetReadDeadline(time.Now())
		}
		return
	}

	if call.Body != nil {
		x.body.read.Store(true)
		x.w.received.Store(int64(len(call.Body)))
		x.in = x.in.WithContext(x.in.Context()) // copy the request, because net/http still needs its own body
		x.in.GetBody, x.in.ContentLength, x.in.Trailer = c.newBody, int64(len(call.Body)), nil
		delete(x.in.Header, "Expect")
	}

	if s := x.req.Caller.Session; s != nil && !x.p.cfg.Now().Before(s.Expires.Add(keyring.Skew)) {
		// The session expired while the request body was being read, so the call must be refused.
		c.refusal = &refusal{sessionOver.after(session.ErrExpired)}
	} else if call.Session != "" && x.upstream != nil {
		c.findSession(x)
	}
	if c.AppPage() != "" {
		c.readAppPage(x)
	}
}

func (c *mcpCall) newBody() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(c.Body)), nil }

// describe adds the MCP details of the call, which the gate does not know, to the audit record.
func (c *mcpCall) describe(x *exchange) {
	if c.Method == "" && c.Input == nil {
		return
	}
	if x.req.Detail == nil {
		x.req.Detail = map[string]string{}
	}
	if c.Method != "" {
		x.req.Detail["mcp_method"] = c.Method
	}

	// If the route records content, omit the digests, which would let viewers guess that content.
	if x.req.Route.Audit.Content {
		return
	}
	if c.Input != nil {
		x.req.Detail["input_responses_sha256"] = sha256Hex(c.Input)
	}
	if c.Arguments != nil {
		x.req.Detail["arguments_sha256"] = sha256Hex(c.Arguments)
		if key, name := c.Object(); name != "" {
			x.req.Detail[key] = name
		}
	}
}

func sha256Hex(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:])
}

// release checks that access did not end while the body was being read, and then records the arguments.
func (c *mcpCall) release(x *exchange) error {
	if err := x.permit.Err(); err != nil {
		return err
	}
	return c.recordArguments(x)
}

// recordArguments writes the arguments and the user's input to the audit log, if the route asks for it and
// this node connects to the server.
func (c *mcpCall) recordArguments(x *exchange) error {
	if c.written || x.upstream == nil || x.upstream.IsNode() {
		return nil
	}
	c.written = true
	return recording.Values(x.permit, recording.NamedValue{Name: "arguments", Data: c.Arguments},
		recording.NamedValue{Name: "input_responses", Data: c.Input})
}

func sessionOwner(x *exchange) mcp.Owner {
	owner := mcp.Owner{Route: x.req.Route.Name}
	if s := x.req.Caller.Session; s != nil {
		owner.Subject = s.Identity.Subject
	}
	return owner
}

// findSession selects the upstream that holds the call's session, or a node in that upstream's region. The
// server's session ID must not be sent to any other upstream, where it could identify another user's session.
// An upstream with a host name counts as the same upstream even if its DNS addresses change.
func (c *mcpCall) findSession(x *exchange) {
	box := x.p.affinityCipher(x.req.View)
	if box == nil {
		c.refusal = &refusal{keyUnknown.after(errNoHandOff)}
		return
	}

	u, id := x.sealingNode(c.Session)
	s, ok := mcp.OpenSession(box, sessionOwner(x), id)
	if ok {
		u = x.group().Follow(x.ctx, s.Upstream)
	}
	if u == nil {
		c.refusal = &refusal{mcpSession.after(errNoSession)}
		return
	}

	x.upstream, x.req.Upstream = u, u.Name
	if !u.IsNode() {
		c.session, x.pinned, x.unpinned = s, x.group().WithoutFailover(), &mcpSession
	}
}

func (c *mcpCall) check(*exchange) error {
	if c.refusal != nil {
		return c.refusal
	}
	return nil
}

func (c *mcpCall) request(x *exchange, out *http.Request) {
	out.TransferEncoding = nil // the body is buffered, so its length is known
	c.Prepare(out.Header)
	if x.pinned != nil {
		out.Header[mcp.SessionHeader] = []string{c.session.ID}
	}
}

// response adapts the server's response to this caller: it seals the session ID and filters out tools that
// the caller may not use.
func (c *mcpCall) response(x *exchange, res *http.Response) error {
	if err := checkEventStream(x, res); err != nil {
		return err
	}
	if res.StatusCode == http.StatusOK && !x.upstream.IsNode() && c.callsEndpoint(x) {
		x.p.logins.Worked(x.login(""), "")
	}

	if err := c.recordArguments(x); err != nil { // not yet recorded if another region was tried first
		return err
	}

	switch id := res.Header.Get(mcp.SessionHeader); {
	case id == "" || x.upstream.IsNode():
	case id == c.session.ID: // clients expect the same ID in every response
		res.Header[mcp.SessionHeader] = x.in.Header[mcp.SessionHeader]
	default:
		box := x.p.affinityCipher(x.req.View)
		if box == nil {
			return errNoHandOff
		}
		s := mcp.Session{Upstream: x.group().ID(x.upstream), ID: id}
		res.Header.Set(mcp.SessionHeader, box.prefix+s.Seal(box, sessionOwner(x)))
	}

	allows := func(tool string) bool { return x.permit.Allows(policy.Operation{Tool: tool}) }
	if err := c.Filter(res, allows, x.quota.Reserve); err != nil {
		return overQuota(err)
	}
	c.outcome = c.Watch(res)
	return nil
}

// refuse writes a as a JSON-RPC error. It does not handle the cases in which clients act on the HTTP status
// only: signing in, and starting a new session.
func (c *mcpCall) refuse(x *exchange, a answer) bool {
	if a.status == http.StatusUnauthorized {
		challengeMCP(x)
		return false
	}
	if !c.wasRead || a.code == mcpSession.code || wantsPage(x.in) || fromKubectl(x.in) {
		return false
	}

	misdirected := a.code == denied.code && c.refusal == nil && x.denial != nil && x.denial.Endpoints != ""
	if misdirected {
		a = c.wrongEndpoint(x)
	}
	empty := c.EmptyList()
	if empty != nil && !misdirected && a.code == denied.code && len(stepUpsOf(x.denial)) == 0 {
		x.w.Header().Set(page.ResponseHeader, a.code)
		x.write(http.StatusOK, "application/json", empty)
		return true
	}

	status, code := a.status, a.status // MCP reserves the negative error codes
	var invalid *mcp.Error
	switch {
	case errors.As(a.err, &invalid):
		code = invalid.Code
	case misdirected && c.Tool != "" && c.ID != nil:
		status = http.StatusOK // like any refused call
	case a.code == denied.code && c.lookupErr != nil:
		status, a.title = http.StatusOK, "The proxy cannot tell which tool this page belongs to"
		a.text = c.lookupErr.Error() + ". Try again, or ask an administrator to check the server."
	case a.code == denied.code && c.Tool != "" && c.ID != nil:
		// After a 403, clients sign in again or give up. After a 200, they pass the error to the agent and stay
		// connected.
		status, a.title = http.StatusOK, "You do not have access to "+cmp.Or(x.req.Op.Tool, c.Tool)
	case x.handedOver && c.isInterrupted(a):
		a = interruptedCall(x, a)
		if errors.Is(a.err, errStopping) { // a 503 during a rollout would make load balancers retry
			status = http.StatusOK
		}
	case x.handedOver && status < http.StatusInternalServerError && c.ID != nil:
		status = http.StatusOK // some clients also repeat a call after 403 and 404
	// Add a prefix, so that the agent does not mistake this error for a message from the MCP server.
	case a.code == loginRefused.code:
		a.title = "iapmesh: " + a.title
	}

	if status == http.StatusMethodNotAllowed {
		x.w.Header().Set("Allow", target.MCPMethods)
	}
	x.w.Header().Set(page.ResponseHeader, a.code)
	x.write(status, "application/json", c.rpcError(x, code, a))
	return true
}

func (c *mcpCall) rpcError(x *exchange, code int, a answer) []byte {
	if a.code == sessionEnded.code {
		a.title = "Signed out or disconnected"
	}
	return c.Answer(code, a.code, a.title+": "+strings.TrimSuffix(a.text, "."), x.req.ID)
}

// isInterrupted reports whether the proxy is aborting a call for its own reasons, such as a restart, while
// the client waits for the result. It excludes subscriptions, which have no result and are safe to resend.
func (c *mcpCall) isInterrupted(a answer) bool {
	return a.code == ended.code && c.ID != nil && !c.Listens()
}

// interruptedCall rewords a to tell the caller that the outcome of the call is unknown.
func interruptedCall(x *exchange, a answer) answer {
	a.title = "The proxy interrupted the call"
	if errors.Is(x.permit.Err(), errStopping) {
		a.title = "The proxy stopped before the call finished"
	}
	a.text = "The server may have carried it out. Check its effect before you send it again."
	return a
}

// finish appends a JSON-RPC error to a response that has already started. If the response were simply
// aborted, older clients would wait for their own timeout, and clients of revision 2026-07-28 would have to
// resend the call, which could then run twice. Aborting is better only for a client that still has access and
// can resume the stream or resubscribe.
func (c *mcpCall) finish(x *exchange, a answer) bool {
	h := x.w.Header()
	encoded := cmp.Or(h.Get("Content-Encoding"), "identity") != "identity"
	if c.ID == nil || x.w.expect > 0 || encoded {
		return false
	}
	if a.code == ended.code {
		if !c.isInterrupted(a) || c.outcome.Resumable() {
			return false
		}
		a = interruptedCall(x, a)
	}

	var err error
	switch message := c.rpcError(x, a.status, a); {
	case mcp.IsStream(h): // the leading blank line terminates any partially sent event
		_, err = fmt.Fprintf(&x.w, "\n\ndata: %s\n\n", message)
	case x.w.bytes.Load() == 0: // the server has sent only its headers
		_, err = x.w.Write(message)
	default:
		return false
	}
	return err == nil
}

// challengeMCP tells a client where to obtain a token (node/signin/oauth). All clients get the same
// challenge, because Node.js clients look like browsers.
func challengeMCP(x *exchange) {
	h := x.w.Header()
	h.Set("Www-Authenticate", oauth.Challenge("https://"+x.in.Host, x.req.Path.Clean, x.program != nil))
	if x.corsOrigin() != "" {
		h.Add("Access-Control-Expose-Headers", "WWW-Authenticate")
	}
}

func (c *mcpCall) close(x *exchange) {
	if x.outcome.Reason == "" {
		x.outcome.Reason = c.outcome.Failure()
	}
}

// callsEndpoint reports whether the request is a message to a path that the probe tries. Other paths of the
// server may need no credential.
func (c *mcpCall) callsEndpoint(x *exchange) bool {
	path, _ := target.Inside(x.req.Route, x.req.Path) // findRoute has already rejected invalid paths
	return c.Method != "" && slices.Contains(mcp.Endpoints(x.req.Route), path)
}

// probeMCP is the login probe for MCP routes. It sends an assertion, because a server may reject every
// request without one. The assertion has no groups, and its subject is this node, which cannot collide with a
// user's subject.
func (p *Proxy) probeMCP(ctx context.Context, t *probe.Trial) error {
	view, who := p.cfg.Views.Load(), identity.Identity{Subject: "node/" + p.cfg.Node}
	if view.Config.Settings == nil { // users get no assertion either
		return mcp.Probe(ctx, t)
	}

	n := p.planFor(view)
	x := &exchange{plan: n, route: n.routes[view.Config.Route(t.Route.Name)]}
	x.req.View, x.req.Route = view, t.Route
	x.req.Caller.Session = &session.Session{Identity: who}
	var err error
	x.assertion, err = p.cfg.Issuer.For(view, assertion.Subject{Identity: &who}, t.Route,
		checkedHost(t.Route.Hosts))
	if err != nil || x.route == nil {
		return &probe.Unproved{Cause: "this node cannot sign an assertion for the route", Remedy: "check " +
			"the node's log"}
	}

	introduced := *t
	introduced.Send = func(r *http.Request, limit int64) (*probe.Response, error) {
		r.Header.Set(headerRequestID, t.RequestID)
		x.introduce(r.Header.Set)
		return t.Send(r, limit)
	}
	return mcp.Probe(ctx, &introduced)
}
