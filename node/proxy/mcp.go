package proxy

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/assertion"
	"github.com/iapmesh/iapmesh/node/internal/gateway/mcp"
	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
	"github.com/iapmesh/iapmesh/node/internal/recording"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/upstream"
	"github.com/iapmesh/iapmesh/policy"
)

// On the way to another region, both nodes read a call, decide about it and filter its answer. Only the node
// that connects to the server exchanges the ids of a session.

// mcpCall is a request to an MCP server.
type mcpCall struct {
	mcp.Call
	refusal *answer         // why it is denied, whatever the policies say
	session mcp.Session     // zero unless this node connects to the upstream that has the call's session
	only    *upstream.Group // does not try another upstream; nil without session
	written bool            // recordArguments has done its work
}

var (
	badCall    = answer{code: "bad_call", title: "This request is not valid"} // the reader gives the status
	mcpSession = answer{status: http.StatusNotFound, code: "unknown_session", title: "The MCP session has ended",
		text: "Connect again."}

	errNoHandOff = fault.New(fault.Unavailable, "this node cannot open the key for MCP sessions")
)

// readCall describes a request to an MCP server to the gate. It refuses nothing itself: so a caller without
// access learns only that, and each refusal has its record.
func (x *exchange) readCall() {
	if x.req.Route.MCP == nil || x.asked() {
		return
	}
	limit := mcp.MaxBody
	if x.req.Caller.Session == nil {
		limit = mcp.MaxAnonymousBody
	}
	late := time.AfterFunc(x.route.bodyWait, x.bodyTimedOut)
	call, err := mcp.Read(x.in, limit)
	late.Stop()
	x.mcp = &mcpCall{Call: call}
	x.req.Op = policy.Operation{Tool: call.Tool}
	x.describeCall()
	if err != nil {
		a := badCall.because(err)
		a.status, x.mcp.refusal = err.Status, &a
		if call.Body == nil && x.in.ContentLength != 0 { // the answer must not wait for the rest
			x.dropBody()
			_ = http.NewResponseController(x.w.ResponseWriter).SetReadDeadline(time.Now())
		}
		return
	}
	if call.Body != nil {
		x.body.read.Store(true)
		x.w.received.Store(int64(len(call.Body)))
		x.in = x.in.WithContext(x.in.Context()) // a copy: net/http still needs its own body
		x.in.GetBody, x.in.ContentLength, x.in.Trailer = x.mcp.newBody, int64(len(call.Body)), nil
		delete(x.in.Header, "Expect")
	}
	if s := x.req.Caller.Session; s != nil && !x.p.cfg.Now().Before(s.Expires.Add(keyring.Skew)) {
		a := sessionOver.after(session.ErrExpired) // while the body was read
		x.mcp.refusal = &a
	} else if call.Session != "" && x.upstream != nil {
		x.findSession()
	}
}

func (c *mcpCall) newBody() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(c.Body)), nil }

// describeCall adds to the record what the gate does not know.
func (x *exchange) describeCall() {
	if x.mcp.Method == "" {
		return
	}
	if x.req.Detail == nil {
		x.req.Detail = map[string]string{}
	}
	x.req.Detail["mcp_method"] = x.mcp.Method
	if x.mcp.Arguments != nil && !x.req.Route.Audit.Content { // else it would let viewers guess the content
		sum := sha256.Sum256(x.mcp.Arguments)
		x.req.Detail["arguments_sha256"] = hex.EncodeToString(sum[:])
	}
}

// releaseCall returns nil if the server may get the call. Access may have ended while its body was read.
func (x *exchange) releaseCall() error {
	if x.mcp == nil {
		return nil
	}
	if err := x.permit.Err(); err != nil {
		return err
	}
	return x.recordArguments()
}

// recordArguments writes them to the audit log, if the route asks for it and this node connects to the
// server.
func (x *exchange) recordArguments() error {
	if x.mcp.written || x.upstream == nil || x.upstream.IsNode() {
		return nil
	}
	x.mcp.written = true
	return recording.Value(x.permit, "arguments", x.mcp.Arguments)
}

func (x *exchange) sessionOwner() mcp.Owner {
	owner := mcp.Owner{Route: x.req.Route.Name}
	if s := x.req.Caller.Session; s != nil {
		owner.Subject = s.Identity.Subject
	}
	return owner
}

// findSession chooses the upstream that has the call's session, or a node of its region. No other upstream
// may get the server's id: there, it could be that of another user.
func (x *exchange) findSession() {
	box := x.p.affinityCipher(x.req.View)
	if box == nil {
		a := keyUnknown.after(errNoHandOff)
		x.mcp.refusal = &a
		return
	}
	u, id := x.sealedElsewhere(x.mcp.Session)
	s, ok := mcp.OpenSession(box, x.sessionOwner(), id)
	if ok {
		u = x.group().Find(x.ctx, s.Upstream)
	}
	if u == nil {
		a := mcpSession.after(fault.New(fault.NotFound, "the MCP session is not one of this caller and route, or "+
			"its upstream is gone"))
		x.mcp.refusal = &a
		return
	}
	if x.upstream, x.req.Upstream = u, u.Name; !u.IsNode() {
		x.mcp.session, x.mcp.only = s, x.group().WithoutFailover()
	}
}

// checkCall is part of Check.
func (x *exchange) checkCall() error {
	if x.mcp != nil && x.mcp.refusal != nil {
		return x.mcp.refusal.err
	}
	return nil
}

// passCall completes the request to the server.
func (x *exchange) passCall(out *http.Request) {
	out.TransferEncoding = nil // the length is known now
	x.mcp.Prepare(out.Header)
	if x.mcp.only != nil {
		out.Header[mcp.SessionHeader] = []string{x.mcp.session.ID}
	}
}

// passResult changes the server's answer to one for this caller.
func (x *exchange) passResult(res *http.Response) error {
	if err := x.recordArguments(); err != nil { // only now, if another region was tried first
		return err
	}
	switch id := res.Header.Get(mcp.SessionHeader); {
	case id == "" || x.upstream.IsNode():
	case id == x.mcp.session.ID: // clients want the same id in each answer
		res.Header[mcp.SessionHeader] = x.in.Header[mcp.SessionHeader]
	default:
		box := x.p.affinityCipher(x.req.View)
		if box == nil {
			return errNoHandOff
		}
		s := mcp.Session{Upstream: x.group().ID(x.upstream), ID: id}
		res.Header.Set(mcp.SessionHeader, box.prefix+s.Seal(box, x.sessionOwner()))
	}
	return x.mcp.Filter(res, func(tool string) bool { return x.permit.Allows(policy.Operation{Tool: tool}) })
}

// sayToCall writes a refusal as an error of JSON-RPC. It returns false where clients go by the status alone:
// to sign in, and to begin a new session.
func (x *exchange) sayToCall(a answer) bool {
	if x.mcp == nil || a.status == http.StatusUnauthorized || a.code == mcpSession.code {
		return false
	}
	status, code := a.status, a.status // MCP keeps the negative codes for itself
	var invalid *mcp.Error
	switch {
	case errors.As(a.err, &invalid):
		code = invalid.Code
	case a.code == denied.code && x.mcp.Tool != "" && x.mcp.ID != nil:
		// After 403, clients sign in again or give up. This way they tell the agent, and stay connected.
		status, a.title = http.StatusOK, "You do not have access to "+x.mcp.Tool
	case a.code == loginRefused.code: // the agent must not take it for the server's own words
		a.title = "iapmesh: " + a.title
	}
	if status == http.StatusMethodNotAllowed {
		x.w.Header().Set("Allow", target.MCPMethods)
	}
	message := a.title + ": " + strings.TrimSuffix(a.text, ".")
	x.write(status, "application/json", x.mcp.Answer(code, message, x.req.ID))
	return true
}

// callsEndpoint reports whether the request is a message to a path that the probe tries. Other paths of the
// server may need no credential.
func (x *exchange) callsEndpoint() bool {
	path, _ := target.Inside(x.req.Route, x.req.Path) // findRoute has refused what is not possible
	return x.mcp.Method != "" && slices.Contains(mcp.Endpoints(x.req.Route), path)
}

// probeMCP is the probe of routes with mcp. A server may refuse all that comes without an assertion, so it
// gets one. Its subject is this node, which no user's can be, and it has no groups.
func (p *Proxy) probeMCP(ctx context.Context, t *probe.Trial) error {
	view, who := p.cfg.Views.Load(), identity.Identity{Subject: "node/" + p.cfg.Node}
	if view.Config.Settings == nil { // no user has an assertion either
		return mcp.Probe(ctx, t)
	}
	x := &exchange{route: p.planFor(view).routes[view.Config.Route(t.Route.Name)]}
	x.req.Caller.Session = &session.Session{Identity: who}
	var err error
	x.assertion, err = p.cfg.Issuer.For(view, assertion.Subject{Identity: &who}, t.Route,
		checkedHost(t.Route.Hosts))
	if err != nil || x.route == nil {
		return &probe.Unproved{Cause: "this node cannot sign an assertion for the route", Remedy: "read its log"}
	}
	introduced := *t
	introduced.Send = func(r *http.Request, limit int64) (*probe.Response, error) {
		r.Header.Set(headerRequestID, t.RequestID)
		x.introduce(r.Header.Set)
		return t.Send(r, limit)
	}
	return mcp.Probe(ctx, &introduced)
}
