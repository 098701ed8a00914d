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

// Browsers also send a user's cookies with cross-origin requests: always from sibling hosts, and from other
// sites at least when the user follows a link. They identify such requests with Sec-Fetch-Site and Origin,
// which a page cannot forge. Non-browser clients send neither header.

// refusedPage returns the origin of the page that sent the request if the route rejects requests from that
// origin. Otherwise it returns "".
func (x *exchange) refusedPage(r *resource.Route) string {
	mode := r.CrossOrigin
	// With frame_origins, browsers send the session cookie with requests from any site, so refuse other
	// origins.
	if len(r.FrameOrigins) > 0 {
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
		if (!refusesSockets || !opensWebSocket(x.in)) && (!x.hasAmbientAuth() || followsLink(x.in)) {
			return ""
		}
	}

	from := otherOrigin(x.in, x.req.Host)
	if from == "" || r.Trusts(from) || r.Frames(from) && fillsFrame(x.in) {
		return ""
	}
	return from
}

// hasAmbientAuth reports whether the caller authenticated with a password or a client certificate. Browsers
// send these automatically with requests from any page, even when SameSite withholds our cookies.
func (x *exchange) hasAmbientAuth() bool {
	if x.program != nil {
		return x.program.Basic
	}
	return x.req.Caller.Session != nil && x.req.Caller.Session.Identity.Provider() == identity.ServiceProvider
}

// opensWebSocket reports whether r requests an upgrade to WebSocket and to no other protocol.
func opensWebSocket(r *http.Request) bool {
	asked := r.Header["Upgrade"]
	return len(asked) == 1 && strings.EqualFold(asked[0], "websocket")
}

// followsLink reports whether r is a top-level navigation, rather than a request for a frame or from a
// script. Users arrive this way from an email, from the portal, or after signing in.
func followsLink(r *http.Request) bool { return opensPage(r, "document") }

// fillsFrame reports whether r loads a page that is embedded in another page, such as an iframe.
func fillsFrame(r *http.Request) bool { return opensPage(r, "iframe", "frame", "embed", "object") }

func opensPage(r *http.Request, as ...string) bool {
	h := r.Header
	return (r.Method == http.MethodGet || r.Method == http.MethodHead) &&
		h.Get("Sec-Fetch-Mode") == "navigate" &&
		slices.Contains(as, h.Get("Sec-Fetch-Dest")) && !opensWebSocket(r)
}

// otherOrigin returns the origin of the page that sent r, or "" if r is not a cross-origin request. It
// returns "null" for an opaque origin, and "unknown" if the browser reveals only that the origin differs.
// Ports are ignored, as they are for cookies.
func otherOrigin(r *http.Request, host string) string {
	sites, origins := r.Header["Sec-Fetch-Site"], r.Header["Origin"]
	if len(sites) > 1 || len(origins) > 1 {
		return "unknown"
	}

	site, origin := strings.Join(sites, ""), strings.Join(origins, "")
	own := site == "same-origin" || site == "none" // "none" means that the user typed the URL
	switch {
	// The host's own pages send the origin "null" if their policy suppresses the Referer.
	case origin == "" && site == "", (origin == "" || origin == "null") && own:
		return ""
	case origin == "null":
		return origin
	case origin == "":
		// The request is for an image or a frame. A page can withhold its Referer, but cannot forge another
		// page's.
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

// corsOrigin returns the request's origin if CORS allows it to read the route's responses, and "" otherwise.
func (x *exchange) corsOrigin() string {
	if x.route == nil || len(x.in.Header["Origin"]) != 1 || !x.req.Route.Shares(x.in.Header["Origin"][0]) {
		return ""
	}
	return x.in.Header["Origin"][0]
}

// setCORS sets the CORS headers that let an allowed origin read the response. An application can prevent this
// by specifying a different origin. Requests through the mesh carry credentials, so browsers reject the
// wildcard * and setCORS replaces it.
func (x *exchange) setCORS(h http.Header) {
	if x.route == nil || len(x.req.Route.CORS.Origins) == 0 {
		return
	}
	if !lists(h["Vary"], "Origin") {
		h.Add("Vary", "Origin")
	}
	from, allowed := x.corsOrigin(), h["Access-Control-Allow-Origin"]
	if from == "" || len(allowed) > 0 && !lists(allowed, "*") && !lists(allowed, from) {
		return
	}
	if lists(h["Access-Control-Expose-Headers"], "*") {
		h.Set("Access-Control-Expose-Headers", strings.Join(slices.Sorted(maps.Keys(h)), ", "))
	}
	h.Set("Access-Control-Allow-Origin", from)
	h.Set("Access-Control-Allow-Credentials", "true")
}

// lists reports whether a comma-separated header contains element, ignoring case.
func lists(lines []string, element string) bool {
	for have := range elements(lines) {
		if strings.EqualFold(have, element) {
			return true
		}
	}
	return false
}

// answerPreflight responds to a CORS preflight request and reports whether it did. The actual request is
// authorized when it arrives. Browsers send preflights without cookies, so the response must reveal nothing
// about the application: it only echoes the requested method and headers.
func (x *exchange) answerPreflight() bool {
	asked := x.in.Header["Access-Control-Request-Method"]
	if x.in.Method != http.MethodOptions || len(asked) != 1 || x.corsOrigin() == "" || x.isAuthCheck() {
		return false
	}
	h := x.w.Header()
	x.mark(h)
	x.setCORS(h)
	h["Access-Control-Allow-Methods"] = asked
	if headers := x.in.Header["Access-Control-Request-Headers"]; len(headers) > 0 {
		h["Access-Control-Allow-Headers"] = headers
	}
	h.Set("Access-Control-Max-Age", "600")
	x.w.WriteHeader(http.StatusNoContent)
	return true
}
