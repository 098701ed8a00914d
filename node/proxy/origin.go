package proxy

import (
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Browsers send a user's cookies also with requests that pages of other origins make: of sibling hosts
// always, of other sites at least where the user follows a link. They say so in Sec-Fetch-Site and Origin,
// which no page can forge. Programs that are no browsers send neither.

// refusedPage returns the origin of the page that sent the request, if the route does not take the request
// from there; else nothing.
func (x *exchange) refusedPage(r *resource.Route) string {
	mode := r.CrossOrigin
	if len(r.FrameOrigins) > 0 { // the browser sends the session cookie with requests of all sites
		mode = "refuse"
	}
	if mode == "" && !x.route.kind.otherOrigins {
		mode = "refuse"
	}
	switch mode {
	case "allow":
		return ""
	case "refuse":
		if followsLink(x.in) {
			return ""
		}
	default:
		refusesSockets := mode != "" || !x.route.kind.otherSockets
		if (!refusesSockets || !opensWebSocket(x.in)) && (!x.provenUnasked() || followsLink(x.in)) {
			return ""
		}
	}
	from := otherOrigin(x.in, x.req.Host)
	if from == "" || r.Trusts(from) || r.Frames(from) && fillsFrame(x.in) {
		return ""
	}
	return from
}

// provenUnasked reports whether the caller is known by a password or a certificate. Browsers send these with
// the requests of all pages, where SameSite keeps our cookies back.
func (x *exchange) provenUnasked() bool {
	if x.program != nil {
		return x.program.Basic
	}
	return x.req.Caller.Session != nil && x.req.Caller.Session.Identity.Provider() == identity.ServiceProvider
}

// opensWebSocket reports whether a request asks for a WebSocket, and for nothing else.
func opensWebSocket(r *http.Request) bool {
	asked := r.Header["Upgrade"]
	return len(asked) == 1 && strings.EqualFold(asked[0], "websocket")
}

// followsLink reports whether a browser opens the address as a page, rather than within another page or for
// its script. That is how users come from a mail, from the portal, or back from signing in.
func followsLink(r *http.Request) bool { return opensPage(r, "document") }

// fillsFrame reports whether a browser opens the address as a page within another page.
func fillsFrame(r *http.Request) bool { return opensPage(r, "iframe", "frame", "embed", "object") }

func opensPage(r *http.Request, as ...string) bool {
	h := r.Header
	return (r.Method == http.MethodGet || r.Method == http.MethodHead) &&
		h.Get("Sec-Fetch-Mode") == "navigate" &&
		slices.Contains(as, h.Get("Sec-Fetch-Dest")) && !opensWebSocket(r)
}

// otherOrigin returns the origin of the page that sent a request, if it is none of the host's own pages:
// "null" for a page without one, "unknown" where the browser says only that it is another. Ports do not
// count, as for cookies.
func otherOrigin(r *http.Request, host string) string {
	sites, origins := r.Header["Sec-Fetch-Site"], r.Header["Origin"]
	if len(sites) > 1 || len(origins) > 1 {
		return "unknown"
	}
	site, origin := strings.Join(sites, ""), strings.Join(origins, "")
	own := site == "same-origin" || site == "none" // none: the user typed the address
	switch {
	// Null: its pages send no Referer.
	case origin == "" && site == "", (origin == "" || origin == "null") && own:
		return ""
	case origin == "null":
		return origin
	case origin == "":
		// An image or a frame. A page can keep back its Referer, but cannot send another page's.
		if at, err := url.Parse(r.Referer()); err == nil && at.Host != "" {
			return at.Scheme + "://" + at.Host
		}
		return "unknown"
	}
	at, err := url.Parse(origin)
	if err == nil && site != "cross-site" && strings.EqualFold(strings.TrimSuffix(at.Hostname(), "."), host) &&
		(at.Scheme == "https" || at.Scheme == "http" && r.TLS == nil) {
		return ""
	}
	return origin
}

// reader returns the origin of the script that sent the request, if it may read the answers of the route.
func (x *exchange) reader() string {
	if x.route == nil || len(x.in.Header["Origin"]) != 1 || !x.req.Route.Shares(x.in.Header["Origin"][0]) {
		return ""
	}
	return x.in.Header["Origin"][0]
}

// share lets the script that sent the request read the answer, if it may. An application can refuse that by
// naming another origin. Calls through the mesh have credentials, so browsers take no * in their answers.
func (x *exchange) share(h http.Header) {
	if x.route == nil || len(x.req.Route.CORS.Origins) == 0 {
		return
	}
	if !lists(h["Vary"], "Origin") {
		h.Add("Vary", "Origin")
	}
	from, allowed := x.reader(), h["Access-Control-Allow-Origin"]
	if from == "" || len(allowed) > 0 && !lists(allowed, "*") && !lists(allowed, from) {
		return
	}
	if lists(h["Access-Control-Expose-Headers"], "*") {
		h.Set("Access-Control-Expose-Headers", strings.Join(slices.Sorted(maps.Keys(h)), ", "))
	}
	h.Set("Access-Control-Allow-Origin", from)
	h.Set("Access-Control-Allow-Credentials", "true")
}

// lists reports whether a header that is a list has an element, in any letter case.
func lists(lines []string, element string) bool {
	for have := range elements(lines) {
		if strings.EqualFold(have, element) {
			return true
		}
	}
	return false
}

// answerPreflight answers a browser that asks if a script may send a request. That request is decided when it
// comes. Browsers ask without cookies, so the answer must tell strangers nothing about the application: it
// repeats the question.
func (x *exchange) answerPreflight() bool {
	asked := x.in.Header["Access-Control-Request-Method"]
	if x.in.Method != http.MethodOptions || len(asked) != 1 || x.reader() == "" || x.asked() {
		return false
	}
	h := x.w.Header()
	x.mark(h)
	x.share(h)
	h["Access-Control-Allow-Methods"] = asked
	if headers := x.in.Header["Access-Control-Request-Headers"]; len(headers) > 0 {
		h["Access-Control-Allow-Headers"] = headers
	}
	h.Set("Access-Control-Max-Age", "600")
	x.w.WriteHeader(http.StatusNoContent)
	return true
}
