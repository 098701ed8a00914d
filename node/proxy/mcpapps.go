package proxy

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
	"github.com/iapmesh/iapmesh/policy"
)

// A caller who may use a tool may also read the tool's ui:// page (MCP Apps). Only the server knows which
// tool a page belongs to, so the proxy asks it for each read, and stores nothing (docs/decisions/0060).
//
// A cache would miss at other proxies, and signed URIs would break on key rotation.

const (
	maxLookupRequests = 16               // tools/list requests per page read
	lookupWait        = 30 * time.Second // total timeout for those requests
)

// readAppPage chooses the operation that is used to authorize reading an app page.
func (c *mcpCall) readAppPage(x *exchange) {
	if c.refusal == nil {
		c.decideAsTool(x)
	}

	// The read will be refused anyway. To recover, the client needs the actual reason rather than "no access".
	if c.refusal != nil {
		x.req.Op, x.req.Unless = policy.Operation{}, x.req.Op
	}
}

// decideAsTool arranges for the read of an app page to be authorized and recorded as a use of the page's
// tool. It does nothing if a rule for resources/read already allows or denies the read.
func (c *mcpCall) decideAsTool(x *exchange) {
	x.req.Protocol = x // gate.Preview needs it
	read := x.req.Op
	allowed, forbidden := x.p.gate.Preview(&x.req, read)
	if allowed || forbidden {
		return
	}
	mayList, _ := x.p.gate.Preview(&x.req, policy.Operation{})
	if !mayList {
		return
	}

	tool, allowed, err := c.findToolOfPage(x)
	switch {
	case err != nil:
		c.lookupErr = err
		x.req.Detail["page_lookup"] = err.Error()
	case allowed:
		x.req.Op, x.req.Unless = policy.Operation{Tool: tool}, read
	// Authorize the read as the tool anyway, so that the denial offers the step-up that the tool requires.
	case tool != "":
		x.req.Op = policy.Operation{Tool: tool}
	}
}

// findToolOfPage returns a tool that references the page, preferably one that is allowed without a step-up.
// The result is empty if the caller's tool list has no such tool, or if the lookup has set c.refusal.
func (c *mcpCall) findToolOfPage(x *exchange) (tool string, allowed bool, _ error) {
	ctx, cancel := context.WithTimeout(x.ctx, lookupWait)
	defer cancel()

	lookup := c.LookUpTools()
	for range maxLookupRequests {
		id := newID()
		res := x.serveInternally(lookup.Request(ctx, x.in, "iapmesh-"+id), id)
		c.refusal = c.refusalOfLookup(x, res)
		if c.refusal != nil {
			return "", false, nil
		}

		tools, more, err := lookup.ReadList(res.header, res.body)
		if err != nil {
			return "", false, fmt.Errorf("tools/list request %s got status %d: %w", id, res.status, err)
		}

		for _, name := range tools {
			allowed, _ := x.p.gate.Preview(&x.req, policy.Operation{Tool: name})
			if allowed {
				return name, true, nil
			}
			tool = cmp.Or(tool, name)
		}
		if !more {
			return tool, false, nil
		}
	}
	return "", false, fmt.Errorf("the list of tools has more than %d pages", maxLookupRequests)
}

// refusalOfLookup turns a lookup's status into a refusal if the client can recover from it: a client waits
// after 429, and starts a new session after 404. It returns nil for any other status.
func (c *mcpCall) refusalOfLookup(x *exchange, res *bufferedResponse) *refusal {
	cause := fault.New(fault.Unavailable, "the tools/list request for the page got status %d", res.status)

	switch {
	case res.status == http.StatusNotFound && c.Session != "":
		return &refusal{mcpSession.after(cause)}
	case res.status == http.StatusTooManyRequests:
		x.w.Header()["Retry-After"] = res.header["Retry-After"]
		a := rateLimited.after(cause)
		a.text = "Wait a moment, then request the page again."
		return &refusal{a}
	}
	return nil
}

// serveInternally serves r as if the same caller had sent it alongside the current request. It is
// authenticated, authorized, recorded and forwarded like any other request.
func (x *exchange) serveInternally(r *http.Request, id string) (res *bufferedResponse) {
	res = &bufferedResponse{header: http.Header{}, reserve: x.quota.Reserve}
	defer func() {
		// An aborted response may still be complete, because a server need not close its stream after the result.
		p := recover()
		if p != nil && p != http.ErrAbortHandler { //nolint:errorlint // net/http compares it so, too
			panic(p)
		}
	}()

	req := gate.Request{ID: id, Caller: gate.Caller{Via: x.req.Caller.Via},
		Detail: map[string]string{"for_request": x.req.ID}}
	x.p.answer(res, r, &exchange{req: req, sender: sender{traces: x.sender.traces}, localOnly: x.localOnly})
	return res
}

// bufferedResponse is an http.ResponseWriter that keeps the response in memory, within the caller's quota.
type bufferedResponse struct {
	status  int
	header  http.Header
	body    []byte
	reserve mcp.Reserve
}

func (b *bufferedResponse) Header() http.Header    { return b.header }
func (b *bufferedResponse) WriteHeader(status int) { b.status = status }
func (b *bufferedResponse) Flush()                 {}

func (b *bufferedResponse) Write(p []byte) (int, error) {
	if err := b.reserve(len(p)); err != nil {
		return 0, err
	}

	b.body = append(b.body, p...)
	return len(p), nil
}
