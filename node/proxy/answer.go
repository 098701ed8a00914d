package proxy

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/internal/repost"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/signin/service"
)

// answer is a response that the proxy generates itself. Neither its HTML page nor its problem document
// reveals more than the client may know. The reason for a policy denial appears only in the audit record,
// under the request ID.
type answer struct {
	status int
	code   string // sent in page.ResponseHeader
	cause  string // for the audit record; the default is diag.RefusalCause
	title  string
	text   string
	retry  bool       // the client may retry soon
	grpc   codes.Code // if set, gRPC clients get this status
	// elsewhere is set if no application received the request and another region may be able to serve it.
	elsewhere bool
	onTheWay  bool  // a node in another region did not respond; the application may be healthy
	err       error // for the audit record; never shown
	own       ownCause
	// hidesDenial is set if the answer replaces a refusal that another proxy must not overrule.
	hidesDenial bool
	// ofPath is set if the request is refused for its path, which is then recorded as it was sent.
	ofPath bool
	// If form is set, the response is a page that resubmits this form.
	form *repost.Form
	// If console is set, the page links to the admin console at this URL.
	console string
}

// The predefined answers. They are never modified.
var (
	badRequest = answer{status: http.StatusBadRequest, code: "bad_request",
		title: "This request is not valid"}
	badMethod = answer{status: http.StatusMethodNotAllowed, code: "bad_method",
		title: "This method is not allowed"}
	slowBody = answer{status: http.StatusRequestTimeout, code: "slow_body",
		title: "The connection is too slow",
		text:  "Your browser or client stopped sending in the middle of a request. Try again."}
	unknownHost = answer{status: http.StatusNotFound, code: "unknown_host", cause: diag.CauseNoRoute,
		title: "There is no application at this address",
		text:  "Check the host name.", own: ownIfBehind}
	notFound = answer{status: http.StatusNotFound, code: "not_found", cause: diag.CauseNoRoute,
		title: "There is no application at this address",
		text:  "Check the address.", own: ownIfBehind}
	notHere = answer{status: http.StatusMisdirectedRequest, code: "not_here", title: "Not served here",
		text: "This node does not serve this application. Try again in a minute.", elsewhere: true}
	// Status 421 makes a browser open a new connection if it reused its connection to another host.
	notForDevices = answer{status: notHere.status, code: notHere.code, title: "Your device cannot be checked",
		text: "For the administrator: device_url must point to the proxies' listen.device."}
	signInNeeded = answer{status: http.StatusUnauthorized, code: "unauthenticated", title: "Sign in first",
		text: "You are not signed in."}
	sessionOver = answer{status: http.StatusUnauthorized, code: "unauthenticated", title: "Sign in again",
		text: "Your session has expired or was revoked."}
	signInDuringOutage = answer{status: sessionOver.status, code: sessionOver.code, title: sessionOver.title,
		text: "Your session cannot be checked because of an outage. Sign in again to continue.", own: ownOnRoute}
	renewalUnavailable = answer{status: http.StatusServiceUnavailable, code: "renewal_unavailable",
		title: "Try again in a few seconds", retry: true,
		text: "Your session cannot be checked at the moment. Nothing was sent to the application.", own: ownOnRoute}
	tokenInvalid = answer{status: http.StatusUnauthorized, code: "invalid_token",
		title: "The token is not valid",
		text:  "It has expired, was revoked, or is for another host."}
	sessionEnded = answer{status: http.StatusUnauthorized, code: "session_ended", title: "Signed out",
		text: "Your session ended while this page was loading."}
	denied = answer{status: http.StatusForbidden, code: "denied", title: "You do not have access",
		text: "Ask the owner of this application for access, and give them the request ID below."}
	otherSpelling = answer{status: http.StatusForbidden, code: "other_spelling",
		title: "This address is ambiguous",
		text: "The application might treat this URL as another one that you cannot access, because the two " +
			"differ only in details such as letter case or the suffix. Use the URL exactly as the application " +
			"spells it. For the administrator: if the application distinguishes the two, set exact_paths " +
			"for its route."}
	otherPage = answer{status: http.StatusForbidden, code: "cross_origin",
		title: "This request came from another website",
		text: "This application does not accept requests from other websites. For the administrator: to allow " +
			"that website, add its origin to the route's trusted_origins."}
	signInOutside = answer{status: http.StatusForbidden, code: "sign_in_outside", title: "Sign in first",
		text: "Sign in using a new tab, then come back and click Continue."}
	notInFrames = answer{status: http.StatusForbidden, code: "not_in_frames",
		title: "Open this application in a tab of its own",
		text: "Other websites cannot embed this application. For the administrator: to allow a website to embed " +
			"it, add its origin to the route's frame_origins."}
	tcpOnly = answer{status: http.StatusNotFound, code: "tcp_only", title: "This is not a website",
		text: "Connect with the CLI: iapmesh connect HOST:PORT. You can find the port at " + ownPrefix +
			"routes on this host.", own: ownIfBehind}
	notForPages = answer{status: http.StatusForbidden, code: "not_for_pages",
		title: "Pages cannot connect to this application",
		text:  "Use the CLI: iapmesh connect."}
	otherProvider = answer{status: http.StatusForbidden, code: "other_provider",
		title: "Wrong identity provider",
		text:  "You are signed in, but this application requires a different identity provider."}
	noUsername = answer{status: http.StatusForbidden, code: "no_username",
		title: "This application needs a username"}
	otherRegion = answer{status: http.StatusMisdirectedRequest, code: "other_region",
		title: "This application is in another region",
		text: "Your client certificate cannot be forwarded from here. Connect to a node in that region, or " +
			"use a token."}
	stale = answer{status: http.StatusServiceUnavailable, code: "stale", title: "Temporarily unavailable",
		text: "This region has lost its connection to the others. Try again in a minute.", retry: true,
		own: ownOnRoute}
	restored = answer{status: http.StatusServiceUnavailable, code: "restored",
		title: "Under maintenance",
		text:  "The system was restored from a backup. You can sign in once an administrator confirms the restore.",
		retry: true}
	notReady = answer{status: http.StatusServiceUnavailable, code: "not_ready",
		title: "Try again in a few seconds",
		text:  "The system is starting.", retry: true, elsewhere: true, own: ownOnNode}
	notUnderstood = answer{status: http.StatusServiceUnavailable, code: "not_understood",
		title: "Temporarily unavailable",
		text:  "This server cannot read the latest access rules. Try again in a minute.", retry: true,
		elsewhere: true, own: ownOnNode}
	secondProcess = answer{status: http.StatusServiceUnavailable, code: "second_process",
		title: "Not served here", text: "Another machine has replaced this one.", retry: true,
		elsewhere: true, own: ownOnNode}
	keyUnknown = answer{status: http.StatusServiceUnavailable, code: "unknown_key",
		title: "Try again in a few seconds",
		text:  "This server does not recognize your session yet.", retry: true, own: ownOnRoute}
	notRecorded = answer{status: http.StatusServiceUnavailable, code: "not_recorded",
		title: "Temporarily unavailable",
		text:  "The audit log cannot be written at the moment. Try again in a minute.", retry: true,
		own: ownOnNode}
	cannotAssert = answer{status: http.StatusServiceUnavailable, code: "no_assertion", title: "Try again",
		text: "Your identity cannot be passed to the application at the moment.", retry: true, own: ownOnRoute}
	noSecret = answer{status: http.StatusServiceUnavailable, code: "no_secret", title: "Try again",
		text: "The credentials for this application cannot be read at the moment.", retry: true, own: ownOnRoute}
	ended = answer{status: http.StatusServiceUnavailable, code: "ended", title: "The connection was closed",
		text: "You no longer have access, or the system is restarting.", retry: true, own: ownOnRoute}
	badGateway = answer{status: http.StatusBadGateway, code: "upstream_unreachable",
		title: "The application does not answer",
		text:  "You have access, but the application cannot be reached, or closed the connection."}
	siteOffline = answer{status: badGateway.status, code: badGateway.code, title: "The application is offline",
		text: "You have access, but there is no connection to the network where the application runs."}
	gatewayTimeout = answer{status: http.StatusGatewayTimeout, code: "upstream_timeout",
		title: "The application does not answer", text: "You have access, but the application took too " +
			"long to respond."}
	deadlineExceeded = answer{status: gatewayTimeout.status, code: gatewayTimeout.code,
		title: gatewayTimeout.title, text: "The call's deadline has passed.", grpc: codes.DeadlineExceeded}
)

// because returns a copy of a with an error that is both shown to the client and recorded.
func (a answer) because(err error) answer {
	a.text, a.err = err.Error(), err
	return a
}

// after returns a copy of a with an error that is recorded but not shown to the client.
func (a answer) after(err error) answer {
	a.err = err
	return a
}

// final adapts a for a request that the upstream may have received, so that the client does not resend it.
// Clients resend after a 401, which means that the request was not applied (RFC 9110 §15.5.2), and many
// resend after Retry-After regardless of the method. Every response that the mesh generates passes through
// refuse, which calls final.
func (a answer) final(method string) answer {
	if a.status == http.StatusUnauthorized {
		a.status = http.StatusForbidden
		a.text = "Your session ended before the application responded. It may have carried out the request."
	}
	a.retry = a.retry && onlyReads(method)
	return a
}

func onlyReads(method string) bool { return method == http.MethodGet || method == http.MethodHead }

// explain records and logs why the proxy itself responded, so that an administrator can look up the reason by
// the request ID on the error page.
func (x *exchange) explain(a answer) {
	if a.err == nil && auditfacts.IsRevokedSession(x.invalid) {
		a.err = x.invalid
	}

	named := auditfacts.IsRevokedSession(a.err) || auditfacts.IsRevokedSession(x.invalid)
	if a.code == signInNeeded.code && !named && !page.Wanted(x.in) && !errors.Is(a.err, service.ErrNotOurs) {
		// A request with a permit or a denial already has an audit record, and need not be counted.
		if x.permit == nil && x.denial == nil {
			x.count(a.code) // scripts repeat such requests, so they are only counted
		}
		return
	}
	if repeatsRateRefusal(a) {
		x.count(a.code)
		return
	}

	r := x.p.gate.RefusalRecord(&x.req, cmp.Or(a.cause, diag.RefusalCause(a.status, a.err)))
	r.TraceID, r.Status, r.Reason = x.traceID(), a.status, a.title
	// Clean is empty if the path is invalid or has not been parsed yet. A tunnel's record has no path.
	if x.req.Path.Clean == "" || a.ofPath && r.Path != "" {
		r.Host, r.Path = cmp.Or(r.Host, x.in.Host), target.AsSent(x.in.RequestURI)
	}
	if a.ofPath && r.Route == "" {
		if route := x.routeAsSent(); route != nil {
			r.Route = route.Name
		}
	}
	if a.err != nil {
		r.Reason += ": " + a.err.Error()
		auditfacts.AddCaller(&r, errors.Join(a.err, x.invalid))
	}

	switch {
	case x.permit != nil:
		r.DecisionID, x.outcome.Reason = x.permit.DecisionID(), r.Reason
	case x.denial != nil:
		r.DecisionID, r.Reason = x.denial.DecisionID(), x.denial.Reason
	}
	x.p.cfg.Refusals.Record(x.source.client, &r)
}

// problem is a problem details document (RFC 9457).
type problem struct {
	Type      string `json:"type"`
	Title     string `json:"title"`
	Status    int    `json:"status"`
	Detail    string `json:"detail,omitempty"`
	Code      string `json:"code"`
	RequestID string `json:"request_id"`
	SignIn    string `json:"sign_in,omitempty"` // the sign-in URL, for scripts that receive a 401
	// RequestAccess is the URL at which the user can request the temporary group that would allow the request.
	RequestAccess string `json:"request_access,omitempty"`
	// StepUp is the URL that starts the step-up sign-in that would allow the request.
	StepUp string `json:"step_up,omitempty"`
}

// refuse sends a response generated by the proxy. If the decision has an audit record, refuse first waits
// until the record is on disk. If a response has already started, refuse aborts it.
func (x *exchange) refuse(a answer) {
	if x.w.began.Load() {
		if x.w.status != http.StatusSwitchingProtocols && !x.w.withheld {
			panic(http.ErrAbortHandler)
		}
		return
	}

	if errors.Is(x.w.sync(gate.Outcome{}), gate.ErrNotRecorded) {
		a = a.unrecorded()
	}
	if x.handedOver {
		a = a.final(x.req.Method)
	}
	if x.ingress == authRequest && a.status < http.StatusInternalServerError &&
		a.status != http.StatusUnauthorized {
		a.status = http.StatusForbidden
	}

	x.p.metrics.refused.WithLabelValues(strconv.Itoa(a.status), a.code).Inc()
	x.refusal = a.code
	x.explain(a)
	x.w.release()

	lost := x.permit != nil && x.permit.Err() != nil
	if (lost || a.status >= http.StatusInternalServerError) && x.in.Body != http.NoBody && !x.body.read.Load() {
		// The rest of the request body is not needed, and waiting for it would delay the response.
		_ = http.NewResponseController(x.w.ResponseWriter).SetReadDeadline(time.Now())
	}

	h := x.w.Header()
	if lost && x.in.ProtoMajor == 1 {
		// Once the deadline set by Interrupt has passed, net/http treats the client as disconnected, even for
		// later requests on the connection.
		h.Set("Connection", "close")
	}
	x.mark(h)
	x.setCORS(h)
	x.sender.tell(x, a)
	if x.body.duplex {
		x.dropBody()
	}

	// Never serve a page at a URL that contains a ticket, because scripts could read the URL.
	if x.in.URL.Path == ticketPath && x.in.URL.RawQuery != "" {
		h.Set("Cache-Control", "no-store")
		h.Set("Location", ticketPath+"?"+url.Values{"request": {x.req.ID}}.Encode())
		x.w.WriteHeader(http.StatusFound)
		return
	}
	x.writeAnswer(a)
}

// writeAnswer writes a in a format that the client understands, such as HTML, JSON or plain text.
func (x *exchange) writeAnswer(a answer) {
	h := x.w.Header()
	if a.retry {
		h.Set("Retry-After", "1")
	}
	if a.status == http.StatusMethodNotAllowed {
		h.Set("Allow", "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS")
	}

	if s := x.req.Caller.Session; a.code == denied.code && s != nil && x.req.Route != nil {
		// Unknown groups can only be the reason if this route's rules use groups.
		set, route := x.req.View.Config.Policy, x.req.Route.Name
		if s.Identity.GroupsUnknown && len(set.Matched(route, set.Groups(s.Identity.Provider()))) > 0 ||
			s.Identity.GroupsCause == identity.GroupsMisnamed && len(set.Interacting(route)) > 0 {
			a.text = identity.ExplainMissingGroups(s.Identity.GroupsCause)
		}
	}

	if x.unknownAddress {
		a.text = strings.TrimSpace(a.text + " " + unknownAddressText)
	}

	signIn := ""
	if a.status == http.StatusUnauthorized {
		signIn = "https://" + x.in.Host + ownPrefix + "sign_in"
		h["Www-Authenticate"] = x.challenges(signIn)
		x.askForCertificateAnew(h)
	}
	if a.form != nil {
		a.form.WritePage(&x.w, a.status, a.code)
		return
	}

	forPage := a // a page shows a button instead of the remedy text
	a.text = cmp.Or(x.remedy(x.denial), a.text)
	x.pointToStepUp()
	if x.protocol.refuse(x, a) || x.writeGRPC(a) {
		return
	}
	if fromKubectl(x.in) {
		writeKubectl(x, a)
		return
	}

	if wantsPage(x.in) {
		m := x.page(forPage)
		m.Write(x.branded(), a.status, a.code)
		return
	}

	h.Set(page.ResponseHeader, a.code)
	if strings.HasPrefix(x.in.UserAgent(), "git/") { // git shows only plain text to its user
		x.write(a.status, "text/plain; charset=utf-8", []byte(a.title+". "+a.text+"\nRequest "+x.req.ID))
		return
	}
	x.writeJSON(a.status, "application/problem+json", problem{
		Type: "urn:iapmesh:problem:" + a.code, Title: a.title, Status: a.status, Detail: a.text, Code: a.code,
		RequestID: x.req.ID, SignIn: signIn, RequestAccess: x.askLink(x.denial), StepUp: x.stepUpLink(x.denial),
	})
}

func wantsPage(r *http.Request) bool { return page.Wanted(r) && r.Header.Get("Upgrade") == "" }

// page returns the error page for a, including what the user can do next.
func (x *exchange) page(a answer) page.Message {
	m, known := pageMessages[a.code]
	if !known || a.code == denied.code && x.req.Caller.Session == nil {
		m = page.Message{Title: a.title}
	}
	if a.title == siteOffline.title {
		m = siteIsOffline
	} else if a.onTheWay {
		m.Text = []string{lostOnTheWay}
	}

	if m.Text == nil {
		m.Text = []string{a.text}
	}

	reads := onlyReads(x.in.Method)
	m.Title = strings.ReplaceAll(m.Title, application, x.called())
	m.Request = x.req.ID
	if x.route != nil {
		m.Frames = x.req.Route.FrameOrigins
	}

	switch a.code {
	case signInOutside.code:
		m.Continue = true
		m.Button = page.Link{Text: "Sign in using a new tab", URL: x.signInAgain(url.Values{})}
	case notInFrames.code:
		m.Frames = []string{"*"}
		m.Button = page.Link{Text: "Open it in a new tab", URL: x.signInAgain(url.Values{})}
	case denied.code:
		if x.req.Caller.Session != nil {
			x.fillDenied(&m, a.text)
			x.offerToAsk(&m)
			x.offerStepUp(&m)
		}
	case otherProvider.code:
		x.fillProviders(&m)
	case noUsername.code:
		// Only a sign-in at the provider can add a claim, so do not reuse the session.
		m.Button = page.Link{Text: "Sign in again", URL: x.signInAgain(url.Values{"account": {"other"}})}
		m.Contact = x.req.View.Config.ContactOf(x.req.Route)
	case badGateway.code, gatewayTimeout.code:
		if x.req.Caller.Session != nil {
			m.Contact = x.req.View.Config.ContactOf(x.req.Route)
		}
	case unknownHost.code, notFound.code:
		m.Links = x.portal()
		if a.console != "" {
			m.Title = "Looking for the admin console?"
			m.Button = page.Link{Text: "Open the console", URL: a.console}
		}
	}

	cut := x.handedOver && a.code == sessionEnded.code
	switch {
	case (a.status == http.StatusUnauthorized || cut) && reads:
		m.Button = page.Link{Text: "Sign in", URL: x.signInAgain(url.Values{})}
	case cut:
		m.Text = []string{a.text + " Sign in and check the result before you resend it."}
		m.Button = page.Link{Text: "Sign in", URL: x.signInForForm()}
	case a.status == http.StatusUnauthorized: // a form was submitted, and this tab still has its data
		m.Text = append(m.Text, "Nothing was sent to the application. Sign in using a new tab, then come back "+
			"and reload this tab to resubmit the form.")
		m.Button = page.Link{Text: "Sign in using a new tab", URL: x.signInForForm(), NewTab: true}
	case (a.status >= http.StatusInternalServerError || a.code == rateLimited.code) && reads:
		m.Button = page.Link{Text: "Try again"} // reloads the same URL
	}
	return m
}

// signInAgain returns the URL of the sign-in page, which redirects back to the current URL.
func (x *exchange) signInAgain(query url.Values) string {
	query.Set("rd", x.returnAddress())
	return ownPrefix + "sign_in?" + query.Encode()
}

// signInForForm returns the sign-in URL for a request that a link cannot repeat, such as a form submission.
// After signing in, the user lands on the host's root page, unless that page has no route or uses different
// identity providers.
func (x *exchange) signInForForm() string {
	if x.route != nil {
		root := x.req.View.Config.Match(x.req.Host, "/")
		if root == nil || !slices.Equal(root.IdentityProviders, x.req.Route.IdentityProviders) {
			return ownPrefix + "sign_in?" + url.Values{"rd": {x.routeHome()}}.Encode()
		}
	}
	return ownPrefix + "sign_in"
}

// returnAddress returns the request URI. A URI that is too long for a sign-in is truncated to one byte over
// the limit, which is enough for the sign-in to detect the excess.
func (x *exchange) returnAddress() string {
	return x.in.RequestURI[:min(len(x.in.RequestURI), cookies.MaxAddress+1)]
}

func (x *exchange) writeJSON(status int, contentType string, v any) {
	body, err := json.Marshal(v)
	if err != nil {
		status, body = http.StatusInternalServerError, []byte("{}") // our own structs always encode
	}
	x.write(status, contentType, body)
}

func (x *exchange) write(status int, contentType string, body []byte) {
	h := x.w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	x.w.WriteHeader(status)
	_, _ = x.w.Write(append(body, '\n')) // a write fails only if the client is gone
}

// mark sets the headers that every response carries, including an application's responses.
func (x *exchange) mark(h http.Header) {
	values := []string{x.req.ID, x.p.cfg.Region, ""} // one allocation for all values
	h[headerRequestID], h[headerRegion] = values[:1:1], values[1:2:2]
	if x.plan != nil && x.plan.hsts != "" && h[headerHSTS] == nil && !x.isAuthCheck() {
		values[2] = x.plan.hsts
		h[headerHSTS] = values[2:]
	}
}

// newID returns a random request ID. The ID must be unique, but it is not a secret.
func newID() string {
	var b [16]byte
	hi, lo := rand.Uint64(), rand.Uint64() //nolint:gosec // no secret, see above
	for i := range 8 {
		b[i], b[8+i] = byte(hi>>(8*i)), byte(lo>>(8*i))
	}
	return hex.EncodeToString(b[:])
}
