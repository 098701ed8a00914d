package proxy

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/kubernetes"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func kubernetesKind() protocolKind {
	return protocolKind{
		name: "kubernetes",
		// Cookies are not accepted, because the API server also serves pods' pages, whose scripts could use them.
		rules: rules{otherOrigins: true, otherSockets: true, authorization: true},
		begin: beginKubernetes,
		probe: func(_ *Proxy, ctx context.Context, t *probe.Trial) error { return kubernetes.Probe(ctx, t) },

		unread:  func() protocol { return new(clusterCall) },
		connect: connectToCluster,
	}
}

// clusterCall is a request to a route with `kubernetes`. It implements protocol, upgrader and ownCredential.
type clusterCall struct {
	kubernetes.Call
	renewal string // renewal is the value sent with the user's token in place of the renewal cookie.
	// unrecordable is set for a SPDY command on a route that records output. The request is forwarded without
	// Upgrade, so nothing runs, but the user still sees any other error from the cluster. This matters because
	// kubectl falls back to SPDY whenever the cluster refuses a WebSocket.
	unrecordable bool

	// recorder and process are nil unless this node records the output of a command.
	recorder *recording.Recorder
	process  *kubernetes.Process
}

var (
	_ ownCredential = (*clusterCall)(nil)
	_ upgrader      = (*clusterCall)(nil)
	_ withTerminal  = (*clusterCall)(nil)
)

var choosesUser = answer{status: http.StatusForbidden, code: "impersonation",
	title: "You cannot act as somebody else",
	text:  "The mesh passes your identity to the cluster. Omit --as, --as-group and --as-uid.",
	err:   fault.New(fault.Denied, "the client sent an Impersonate-* header")}

var needsWebSocket = answer{status: http.StatusBadRequest, code: "bad_request",
	title: "This route records the output of commands, and cannot record SPDY",
	text:  "Use a client that runs commands over WebSocket, such as kubectl 1.31 or newer.",
	err:   fault.New(fault.Invalid, "the route records content, and the client asked for SPDY")}

func beginKubernetes(x *exchange) (protocol, error) {
	call, err := kubernetes.Read(x.in, x.req.Path.Clean)
	if call.Process && x.req.Route.Audit.Content && opensWebSocket(x.in) {
		err = kubernetes.OfferReadable(x.in.Header)
	}
	if err == nil {
		x.req.Method, x.req.Stream, x.req.Detail = call.Method, call.Stream, call.Detail
	}
	return &clusterCall{Call: call, unrecordable: call.SPDY && call.Process && x.req.Route.Audit.Content}, err
}

func (c *clusterCall) upgrades() bool { return c.SPDY && !c.unrecordable }

func (c *clusterCall) token(credential string) (token string) {
	token, c.renewal = kubernetes.SplitCredential(credential)
	return token
}

func (c *clusterCall) withRenewal(in *http.Request) *http.Request {
	r := in.WithContext(in.Context()) // shallow copy
	r.Header = r.Header.Clone()
	r.Header.Set("Cookie", session.RenewalCookie+"="+c.renewal)
	return r
}

func (*clusterCall) advice(x *exchange) string {
	if x.program == nil {
		return "Generate a kubeconfig for kubectl: iapmesh kubeconfig " + shell.Quote(x.in.Host)
	}
	return "Sign in again: iapmesh login " + shell.Quote(x.in.Host)
}

// read does nothing, because the URL describes the whole call and beginKubernetes has already parsed it.
func (*clusterCall) read(*exchange) {}

func (*clusterCall) check(x *exchange) error {
	for name := range x.in.Header {
		if isImpersonation(name) {
			return &refusal{choosesUser}
		}
	}
	return nil
}

func (*clusterCall) request(x *exchange, out *http.Request) {
	kubernetes.Impersonate(out.Header, &x.req.Caller.Session.Identity, x.assertion.Groups, x.req.ID)
}

func (c *clusterCall) response(x *exchange, res *http.Response) error {
	switch {
	case c.unrecordable && kubernetes.WantsUpgrade(res):
		return &refusal{needsWebSocket}
	case x.upstream.IsNode(): // that node has already handled the response
	case kubernetes.RefusesImpersonation(res):
		x.p.logins.Failed(x.login(""), "", probe.Harmless)
	case res.StatusCode == http.StatusOK:
		x.p.logins.Worked(x.login(""), "")
	case res.StatusCode == http.StatusSwitchingProtocols && x.ctx.Err() == nil:
		return c.recordProcess(x, res)
	}
	return nil
}

// recordProcess starts recording the output of a command that the cluster has accepted, if the route requires
// it.
func (c *clusterCall) recordProcess(x *exchange, res *http.Response) (err error) {
	if !c.Process || !x.permit.RecordsContent() {
		return nil
	}
	c.recorder, c.RecordInput = recording.New(x.permit), x.req.Route.Audit.Input
	c.process, err = kubernetes.Record(res.Body.(io.ReadWriteCloser), res.Header, c.Call, c.recorder)
	if err == nil {
		res.Body = c.process
	}
	return err
}

func (c *clusterCall) terminal(x *exchange, user net.Conn, accepted http.Header, early []byte) terminal {
	if !c.Terminal || !opensWebSocket(x.in) || !kubernetes.Readable(accepted) {
		return nil
	}
	return kubernetes.NewTerminal(user, early)
}

func (*clusterCall) refuse(x *exchange, a answer) bool {
	writeKubectl(x, a)
	return true
}

// close ends the recording, if there is one.
func (c *clusterCall) close(x *exchange) {
	if c.process == nil {
		return
	}
	c.recorder.Close()
	if err := c.process.Err(); err != nil {
		x.outcome.Reason = "record the output: " + err.Error()
	}
}

// fromKubectl reports whether r comes from kubectl. It works even if no Kubernetes route matched.
func fromKubectl(r *http.Request) bool { return strings.HasPrefix(r.UserAgent(), "kubectl/") }

// writeKubectl writes a in a format that kubectl prints.
func writeKubectl(x *exchange, a answer) {
	r := kubernetes.Refusal{Status: a.status, Title: a.title, Text: a.text, RequestID: x.req.ID}
	if a.code == denied.code && a.text == denied.text {
		r.Text = "Ask " + x.req.View.Config.ContactOf(x.req.Route) + " for access, and give them this request ID."
	}
	x.w.Header().Set(page.ResponseHeader, a.code)
	contentType, body := r.Body(x.w.Header(), x.req.Path.Clean)
	x.write(a.status, contentType, body)
}
