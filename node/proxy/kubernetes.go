package proxy

import (
	"io"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/gateway/kubernetes"
	"github.com/iapmesh/iapmesh/node/internal/recording"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

// clusterCall is what is known of a request to a route with `kubernetes`.
type clusterCall struct {
	kubernetes.Call
	renewal string // what came with the user's token, in place of the renewal cookie

	// Both are nil unless this node records the output of a command.
	recorder *recording.Recorder
	process  *kubernetes.Process
}

var (
	errChoosesUser = fault.New(fault.Denied, "the client sent an Impersonate-* header")

	choosesUser = answer{status: http.StatusForbidden, code: "impersonation",
		title: "You cannot act as somebody else",
		text:  "The mesh tells the cluster who you are. Leave out --as, --as-group and --as-uid."}
)

// serveKubernetes serves a request to a cluster. Cookies do not count: the API server also serves pages of
// pods, whose scripts could use them.
func (x *exchange) serveKubernetes() {
	call, err := kubernetes.Read(x.in, x.req.Path.Clean)
	x.cluster = &clusterCall{Call: call}
	if call.Process && x.req.Route.Audit.Content && opensWebSocket(x.in) { // nothing else starts a command
		err = kubernetes.OfferReadable(x.in.Header)
	}
	if err != nil {
		x.refuse(badRequest.because(err))
		return
	}
	x.req.Method, x.req.Stream, x.req.Detail = call.Method, call.Stream, call.Detail
	x.serveProgram(x.findProgram())
}

// userToken is the session token in the credential of a user's program.
func (x *exchange) userToken() (token string) {
	if x.cluster == nil {
		return x.program.Token
	}
	token, x.cluster.renewal = kubernetes.SplitCredential(x.program.Token)
	return token
}

// withRenewal returns the request with the cookie by which its session is renewed, if it has one.
func (x *exchange) withRenewal() *http.Request {
	if x.cluster == nil {
		return x.in
	}
	r := x.in.WithContext(x.in.Context()) // a copy
	r.Header = r.Header.Clone()
	r.Header.Set("Cookie", session.RenewalCookie+"="+x.cluster.renewal)
	return r
}

// checkKubernetes is the part of Check for clusters.
func (x *exchange) checkKubernetes() error {
	if x.cluster == nil {
		return nil
	}
	for name := range x.in.Header {
		if isImpersonation(name) {
			return errChoosesUser
		}
	}
	return nil
}

// recordProcess has the output of a command recorded, if the cluster has accepted one and the route says so.
func (x *exchange) recordProcess(res *http.Response) (err error) {
	c := x.cluster
	if c == nil || !c.Process || res.StatusCode != http.StatusSwitchingProtocols || !x.permit.RecordsContent() {
		return nil
	}
	c.recorder = recording.New(x.permit)
	c.process, err = kubernetes.Record(res.Body.(io.ReadWriteCloser), res.Header, c.Call, c.recorder)
	if err == nil {
		res.Body = c.process
	}
	return err
}

// endProcess ends the recording, if there is one.
func (x *exchange) endProcess() {
	if x.cluster == nil || x.cluster.process == nil {
		return
	}
	x.cluster.recorder.Close()
	if err := x.cluster.process.Err(); err != nil {
		x.outcome.Reason = "record the output: " + err.Error()
	}
}

// sayToKubectl writes an answer so that kubectl prints it.
func (x *exchange) sayToKubectl(a answer) {
	r := kubernetes.Refusal{Status: a.status, Title: a.title, Text: a.text, RequestID: x.req.ID}
	if a.code == denied.code && a.text == denied.text {
		r.Text = "Ask " + x.req.View.Config.ContactOf(x.req.Route) + " for access, and give them this id."
	}
	x.w.Header().Set(page.ResponseHeader, a.code)
	contentType, body := r.Body(x.w.Header(), x.req.Path.Clean)
	x.write(a.status, contentType, body)
}
