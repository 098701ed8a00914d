package proxy

import (
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// askPath is the path at which an ingress sends forward authentication checks (docs/ingress.md). For other
// clients, it is an ordinary application path.
const askPath = "/oauth2/auth"

// ingress is the kind of reverse proxy that asks for the authorization of a request.
type ingress uint8

const (
	noIngress   ingress = iota // the request comes directly from the user
	forwardAuth                // such as Traefik or Caddy
	authRequest                // such as nginx, which understands only 2xx, 401 and 403
	envoy
)

// isAuthCheck reports whether the request is an authorization check from an ingress.
func (x *exchange) isAuthCheck() bool { return x.ingress != noIngress }

// isAuthCheckAt reports whether the request is an ingress's authorization check sent to path. Only configured
// ingresses may send checks, because the response contains the assertion, which users must not see.
func (x *exchange) isAuthCheckAt(path string) bool {
	to, _, _ := strings.Cut(x.in.RequestURI, "?")
	return to == path && within(x.plan.asking, x.source.peer)
}

// description holds the details of a user's original request, which an ingress (a reverse proxy such as
// nginx) passes to this proxy when it asks for an authorization check.
type description struct {
	scheme, host, uri, method string
	header                    http.Header
}

// describe reads the original request from the headers of an authorization check. The headers come in two
// forms, which must not be mixed, because an ingress sets the headers of one form and passes the other form's
// headers through from the user.
func (x *exchange) describe() error {
	h := x.in.Header.Clone()
	values := map[string]string{}
	for _, name := range []string{"X-Original-Url", "X-Original-Method", "X-Forwarded-Proto", "X-Forwarded-Host",
		"X-Forwarded-Uri", "X-Forwarded-Method"} {
		if len(h[name]) > 1 {
			return fault.New(fault.Invalid, "%s: the ingress must send it once", name)
		}
		values[name] = h.Get(name)
	}

	d := description{values["X-Forwarded-Proto"], values["X-Forwarded-Host"], values["X-Forwarded-Uri"],
		values["X-Forwarded-Method"], h}
	if len(h["X-Original-Url"]) > 0 {
		x.ingress = authRequest
		if d.uri != "" || d.method != "" {
			return fault.New(fault.Invalid, "X-Original-URL and X-Forwarded-Uri or X-Forwarded-Method: only one form "+
				"is allowed")
		}
		d.scheme, d.host, _ = strings.Cut(values["X-Original-Url"], "://")
		if i := strings.IndexByte(d.host, '/'); i >= 0 {
			d.host, d.uri = d.host[:i], d.host[i:]
		}
		d.method = values["X-Original-Method"]
	}

	return x.decideOn(d)
}

// decideOn replaces the ingress's own request with the original request described by d.
func (x *exchange) decideOn(d description) error {
	h := d.header
	socket := strings.EqualFold(d.scheme, "wss") // Traefik's scheme for a WebSocket over HTTPS
	secure := socket || strings.EqualFold(d.scheme, "https")
	if !secure || d.host == "" || !strings.HasPrefix(d.uri, "/") || d.method == "" {
		return fault.New(fault.Invalid, "the ingress must say the method, host and path of an https request: "+
			"docs/ingress.md shows how")
	}

	if _, err := forwarded.ParseAddr(lastHop(h)); err != nil {
		return fault.New(fault.Invalid, "X-Forwarded-For: the ingress must send the address of the user")
	}

	at, err := url.ParseRequestURI(d.uri)
	if err != nil {
		return fault.New(fault.Invalid, "path: its encoding is not valid (RFC 3986)")
	}

	if len(h["Http2-Settings"]) > 0 {
		return fault.New(fault.Invalid, "HTTP2-Settings: the request would continue in HTTP/2 behind the ingress, "+
			"where nobody decides about it")
	}

	if socket || len(h["Sec-Websocket-Key"]) > 0 { // an ingress may drop the hop-by-hop Upgrade header
		h["Upgrade"] = []string{"websocket"}
	}

	x.in = x.in.WithContext(x.ctx) // shallow copy
	x.in.Method, x.in.Host, x.in.RequestURI, x.in.URL, x.in.Header = d.method, d.host, d.uri, at, h
	x.req.Method = d.method
	x.setSource(x.plan.trusted)
	return nil
}

// lastHop returns the last address in X-Forwarded-For.
func lastHop(h http.Header) string {
	chain := strings.Join(h["X-Forwarded-For"], ",")
	return chain[strings.LastIndexByte(chain, ',')+1:]
}

// pass tells the ingress that the request is allowed, and which headers to send to the application.
func (x *exchange) pass() {
	h := x.w.Header()
	x.setIngressHeaders(h)
	h.Set("Cache-Control", "no-store")
	x.addRenewed(h)
	x.renewal = nil
	// Ingresses forward only one Set-Cookie header. A token that spans several cookies would be incomplete, so
	// send none.
	if len(h["Set-Cookie"]) > 1 {
		h.Del("Set-Cookie")
	}
	x.w.begin(http.StatusOK, x.outcomeAt(x.p.cfg.Now(), http.StatusOK, 0))
}

// setIngressHeaders sets the headers that the ingress must change so that the application receives the same
// headers as from rewrite, except for the mesh's credentials for the application. An empty value tells the
// ingress to remove the header, which the user may have sent.
func (x *exchange) setIngressHeaders(h http.Header) {
	kept := x.in.Header.Clone()
	if !opensWebSocket(x.in) {
		delete(kept, "Upgrade")
	}
	stripIdentity(kept, x.ownHeaders())
	session.StripCookies(kept)
	if x.program != nil {
		delete(kept, x.program.Header)
	}

	for name := range x.in.Header {
		if len(kept[name]) == 0 {
			h[name] = []string{""}
		}
	}

	for _, name := range x.route.assertions {
		h.Set(name, "")
	}
	for _, c := range x.route.claims {
		h.Set(c.name, "")
	}

	h.Set("Cookie", strings.Join(kept["Cookie"], "; "))
	h.Set("Authorization", kept.Get("Authorization"))
	h.Set("Proxy-Authorization", "")
	for _, own := range x.route.requests {
		h.Set(own.name, own.value)
	}

	x.setForwarded(h.Set, strings.Join(x.in.Header["X-Forwarded-For"], ", "))
	x.mark(h)
	x.introduce(h.Set)
}
