package proxy

import (
	"cmp"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// An application's external URL, which users see, may differ from the internal URL that the application
// knows. The functions in this file translate requests from external to internal URLs, and responses from
// internal to external URLs.

// scheme returns the scheme of the external URL.
func (x *exchange) scheme() string {
	if x.isAuthCheck() || x.in.TLS != nil { // an ingress describes only https requests
		return "https"
	}
	return "http"
}

// userHost returns the normalized host that was authorized, with the port that the user specified. An
// application with several virtual hosts might not recognize another spelling, such as one with a trailing
// dot.
func (x *exchange) userHost() string {
	port := (&url.URL{Host: x.in.Host}).Port()
	switch {
	case port == "":
		return x.req.Host
	case strings.TrimSuffix(x.in.Host, ":"+port) == x.req.Host: // saves an allocation
		return x.in.Host
	}
	return x.req.Host + ":" + port
}

// hostFor returns the Host header to send to the application. An empty result means the upstream's address.
func (x *exchange) hostFor() string {
	switch host := x.req.Route.Host; host {
	case "":
		return x.userHost()
	case resource.HostOfUpstream:
		return ""
	default:
		return host
	}
}

// pathOutside converts an application's internal path to the external path. It leaves a path unchanged if it
// is already external, because some applications learn the prefix from X-Forwarded-Prefix or a setting.
func pathOutside(r *resource.Route, at string) string {
	from, to := target.Prefixes(r)
	path := at
	if i := strings.IndexAny(at, "?#"); i >= 0 {
		path = at[:i]
	}
	if from == to || !target.Below(path, to) || to == "" && target.Below(path, from) {
		return at
	}
	return cmp.Or(from+path[len(to):], "/") + at[len(path):]
}

// answersItself reports whether the proxy responds to the request itself, with a fixed response or a
// redirect.
func (x *exchange) answersItself() bool {
	return x.req.Route.Answer.Status != 0 || x.redirectTo() != ""
}

// answerItself writes the route's redirect or fixed response.
func (x *exchange) answerItself() {
	x.mark(x.w.Header())
	if to := x.redirectTo(); to != "" {
		x.w.Header().Set("Location", to)
		x.w.WriteHeader(http.StatusTemporaryRedirect) // 307 preserves the method
		return
	}
	a := x.req.Route.Answer
	x.write(a.Status, cmp.Or(a.ContentType, "text/plain; charset=utf-8"), []byte(a.Text))
}

// redirectTo returns the URL to redirect the user to, or "" if there is no redirect.
func (x *exchange) redirectTo() string {
	r := x.req.Route
	from, to := target.Prefixes(r)
	// Relative links on the application's root page work at /grafana/, but not at /grafana.
	noSlash := to == "" && from != "" && x.req.Path.Clean == from && navigates(x.in)
	if r.Redirect == "" && !noSlash {
		return ""
	}

	origin, path := target.SplitOrigin(r.Redirect)
	if origin == "" {
		origin = x.scheme() + "://" + x.userHost()
	}

	switch {
	case r.Redirect == "":
		path = x.req.Path.Raw + "/"
	case strings.HasSuffix(path, "/"):
		path, _ = target.Inside(r, x.req.Path)
	default:
		return origin + path
	}
	if x.in.URL.RawQuery != "" {
		path += "?" + x.in.URL.RawQuery
	}
	return origin + path
}

// setForwarded sets the headers that tell the application which URL the user requested. The chain argument is
// the X-Forwarded-For value. The other values are never taken from incoming forwarding headers, because users
// sign in at the URL that the node sees.
func (x *exchange) setForwarded(set func(name, value string), chain string) {
	scheme, host := x.scheme(), x.userHost()
	set("X-Forwarded-For", chain)
	set("X-Forwarded-Host", host)
	set("X-Forwarded-Proto", scheme)
	set("X-Forwarded-Port", cmp.Or((&url.URL{Host: host}).Port(), usualPort(scheme)))
	set("Forwarded", forwardedHeader(chain, host, scheme))
	// Tell the application which prefix to prepend to the paths that it receives.
	from, to := target.Prefixes(x.req.Route)
	if prefix, ok := strings.CutSuffix(from, to); ok && prefix != "" && from != to && !x.isAuthCheck() {
		prefix = (&url.URL{Path: prefix}).EscapedPath()
		set("X-Forwarded-Prefix", prefix)
		set("X-Script-Name", prefix) // for WSGI
	}
}

// forwardedHeader returns the RFC 7239 Forwarded header that is equivalent to X-Forwarded-For, -Host and
// -Proto. Only the last element has a host and a scheme, because some applications read their first
// occurrence and others their last. A host with a port is omitted, because it needs quotes, which code-server
// treats as part of the host.
func forwardedHeader(chain, host, scheme string) string {
	b := make([]byte, 0, 128)
	for from := range strings.SplitSeq(chain, ",") {
		if len(b) > 0 {
			b = append(b, ", "...)
		}
		b = append(b, "for="...)
		switch addr, err := forwarded.ParseAddr(from); {
		case err != nil:
			b = append(b, "unknown"...)
		case addr.Is4():
			b = addr.AppendTo(b)
		default:
			b = append(addr.WithZone("").AppendTo(append(b, `"[`...)), `]"`...)
		}
	}

	if !strings.Contains(host, ":") {
		b = append(append(b, ";host="...), host...)
	}
	return string(append(append(b, ";proto="...), scheme...))
}

// setDestination rewrites the Destination header of a WebDAV COPY or MOVE request, because servers compare
// its scheme and host with their own.
func (x *exchange) setDestination(h http.Header) {
	if x.req.MovesTo.Raw == "" {
		return
	}
	to, err := url.Parse(h.Get("Destination"))
	if err != nil {
		return // cannot happen: destinationOf has already parsed it
	}
	path, _ := target.Inside(x.req.Route, x.req.MovesTo)
	if to.RawQuery != "" {
		path += "?" + to.RawQuery
	}
	h.Set("Destination", x.upstream.URL.Scheme+"://"+cmp.Or(x.hostFor(), x.upstream.URL.Host)+path)
}

// rewriteURLs converts the internal URLs in an application's response headers to external URLs that the user
// can open.
func (x *exchange) rewriteURLs(h http.Header) {
	for _, name := range [...]string{"Location", "Content-Location"} {
		if at := h[name]; len(at) == 1 {
			at[0] = x.outside(at[0])
		}
	}
	for i, line := range h["Refresh"] {
		h["Refresh"][i] = mapRefresh(line, x.outside)
	}
	x.linksOutside(h)
	for i, c := range h["Set-Cookie"] {
		h["Set-Cookie"][i] = x.cookieOutside(c)
	}
}

// linksOutside is like rewriteURLs, but only for the Link header.
func (x *exchange) linksOutside(h http.Header) {
	for i, line := range h["Link"] {
		h["Link"][i] = mapLinks(line, x.outside)
	}
}

// pageOutside is like pathOutside, but leaves the mesh's own paths unchanged. An application may send the
// user to one of them, such as the sign-out page.
func pageOutside(r *resource.Route, at string) string {
	if end := strings.IndexAny(at+"?", "?#"); target.IsOwn(at[:end]) {
		return at
	}
	return pathOutside(r, at)
}

// outside converts a URL of the application to its external form. It returns any other URL unchanged.
func (x *exchange) outside(at string) string {
	own := x.scheme() + "://" + x.userHost()
	if strings.HasPrefix(at, "/") && !strings.HasPrefix(at, "//") {
		path := pageOutside(x.req.Route, at)
		if path == at {
			return at
		}
		return own + path // without the origin, the path could start with // and point to another host
	}

	scheme, rest, _ := strings.Cut(at, "://")
	if after, ok := strings.CutPrefix(at, "//"); ok {
		scheme, rest = x.scheme(), after
	}
	if !strings.EqualFold(scheme, "http") && !strings.EqualFold(scheme, "https") {
		return at
	}

	authority := rest
	if i := strings.IndexAny(rest, `/?#\`); i >= 0 {
		authority = rest[:i]
	}
	if !x.isApplication(addressOf(scheme, authority)) {
		return at
	}
	return own + pageOutside(x.req.Route, rest[len(authority):])
}

// isApplication reports whether at refers to the application itself. It does if it is an upstream's address,
// or if it has the host name that the application received, with a default port, the user's port or the port
// on which the application listens.
func (x *exchange) isApplication(at address) bool {
	if slices.Contains(x.route.addresses, at) {
		return true
	}
	if at.host == "" || at.host != x.req.Host && at.host != addressOf("", x.hostFor()).host {
		return false
	}
	return at.port == "80" || at.port == "443" || at.port == addressOf("", x.userHost()).port ||
		slices.ContainsFunc(x.route.addresses, func(own address) bool { return at.port == own.port })
}

// cookieOutside rewrites an application's Set-Cookie value for the external URL. It removes a Domain
// attribute that matches only the internal host, because browsers would reject the cookie.
func (x *exchange) cookieOutside(cookie string) string {
	parts := strings.Split(cookie, ";")
	kept := parts[:1]
	for _, part := range parts[1:] {
		name, value, _ := strings.Cut(part, "=")
		value = strings.TrimSpace(value)
		switch strings.ToLower(strings.TrimSpace(name)) {
		case "domain":
			if x.isForeign(strings.ToLower(strings.TrimPrefix(value, "."))) {
				continue
			}
		case "path":
			// Browsers accept a __Host- cookie only with Path=/.
			at := pathOutside(x.req.Route, value)
			if at != value && !strings.HasPrefix(strings.ToLower(cookie), "__host-") {
				part = " Path=" + cmp.Or(strings.TrimSuffix(at, "/"), "/")
			}
		}
		kept = append(kept, part)
	}
	return strings.Join(kept, ";")
}

// isForeign reports whether domain matches the application's internal host but not the external host.
func (x *exchange) isForeign(domain string) bool {
	return !inDomain(x.req.Host, domain) && (inDomain(addressOf("", x.hostFor()).host, domain) ||
		slices.ContainsFunc(x.route.addresses, func(own address) bool { return inDomain(own.host, domain) }))
}

func inDomain(host, domain string) bool {
	return host == domain || strings.HasSuffix(host, "."+domain)
}

// address is a lowercase host and a port.
type address struct{ host, port string }

// addressOf parses the authority of a URL. The port defaults to the scheme's standard port.
func addressOf(scheme, authority string) address {
	u := url.URL{Host: authority}
	return address{strings.ToLower(u.Hostname()), cmp.Or(u.Port(), usualPort(scheme))}
}

func usualPort(scheme string) string {
	if strings.EqualFold(scheme, "https") {
		return "443"
	}
	return "80"
}
