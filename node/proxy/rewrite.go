package proxy

import (
	"cmp"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Users know an application by one address, and the application may know itself by another one. The functions
// here change requests from the first to the second, and answers from the second to the first.

// scheme is that of the address that the user knows.
func (x *exchange) scheme() string {
	if x.asked() || x.in.TLS != nil { // an ingress describes only https requests
		return "https"
	}
	return "http"
}

// userHost is the host by which the request was decided, with the port that the user knows. An application
// that has several hosts could take another spelling of it, such as one with a final dot, for none of them.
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

// hostFor is the Host that the application gets. Empty: the address of the upstream.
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

// pathOutside returns the path by which the user knows a page of the application. Some applications know it
// themselves, by X-Forwarded-Prefix or a setting: then it stays as it is.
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

// answersItself reports whether no application has to answer the request.
func (x *exchange) answersItself() bool {
	return x.req.Route.Answer.Status != 0 || x.redirectTo() != ""
}

// answerItself answers such a request.
func (x *exchange) answerItself() {
	x.mark(x.w.Header())
	if to := x.redirectTo(); to != "" {
		x.w.Header().Set("Location", to)
		x.w.WriteHeader(http.StatusTemporaryRedirect) // which keeps the method
		return
	}
	a := x.req.Route.Answer
	x.write(a.Status, cmp.Or(a.ContentType, "text/plain; charset=utf-8"), []byte(a.Text))
}

// redirectTo returns the address to which the user has to go; empty: none.
func (x *exchange) redirectTo() string {
	r := x.req.Route
	from, to := target.Prefixes(r)
	// Relative links of the application's first page work at /grafana/, but not at /grafana.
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

// locate sets the headers that tell the application by which address the user has reached it. chain is its
// X-Forwarded-For. Nobody is believed about the rest: users sign in at the address that the node sees.
func (x *exchange) locate(set func(name, value string), chain string) {
	scheme, host := x.scheme(), x.userHost()
	set("X-Forwarded-For", chain)
	set("X-Forwarded-Host", host)
	set("X-Forwarded-Proto", scheme)
	set("X-Forwarded-Port", cmp.Or((&url.URL{Host: host}).Port(), usualPort(scheme)))
	set("Forwarded", forwarded(chain, host, scheme))
	// What the application has to write before the paths that it gets.
	from, to := target.Prefixes(x.req.Route)
	if prefix, ok := strings.CutSuffix(from, to); ok && prefix != "" && from != to && !x.asked() {
		prefix = (&url.URL{Path: prefix}).EscapedPath()
		set("X-Forwarded-Prefix", prefix)
		set("X-Script-Name", prefix) // for WSGI
	}
}

// forwarded is X-Forwarded-For, -Host and -Proto in the words of RFC 7239. Only the last element has a host
// and a scheme, because some applications read the first ones, and others the last ones. A host with a port
// is left out: it needs quotes, which code-server takes for a part of it.
func forwarded(chain, host, scheme string) string {
	b := make([]byte, 0, 128)
	for from := range strings.SplitSeq(chain, ",") {
		if len(b) > 0 {
			b = append(b, ", "...)
		}
		b = append(b, "for="...)
		switch addr, err := forwardedAddr(from); {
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

// sendTo changes where a WebDAV request copies or moves to: servers compare its scheme and host with their
// own.
func (x *exchange) sendTo(h http.Header) {
	if x.req.MovesTo.Raw == "" {
		return
	}
	to, err := url.Parse(h.Get("Destination"))
	if err != nil {
		return // destinationOf has parsed it
	}
	path, _ := target.Inside(x.req.Route, x.req.MovesTo)
	if to.RawQuery != "" {
		path += "?" + to.RawQuery
	}
	h.Set("Destination", x.upstream.URL.Scheme+"://"+cmp.Or(x.hostFor(), x.upstream.URL.Host)+path)
}

// showUser changes the addresses in the application's answer, so that the user can open them.
func (x *exchange) showUser(h http.Header) {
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

// linksOutside is showUser for Link.
func (x *exchange) linksOutside(h http.Header) {
	for i, line := range h["Link"] {
		h["Link"][i] = mapLinks(line, x.outside)
	}
}

// pageOutside is pathOutside for an address that the user opens. An application may send them to a page of
// the mesh, such as the sign-out.
func pageOutside(r *resource.Route, at string) string {
	if end := strings.IndexAny(at+"?", "?#"); target.IsOwn(at[:end]) {
		return at
	}
	return pathOutside(r, at)
}

// outside returns the address by which the user knows a page of the application. It returns any other address
// as it is.
func (x *exchange) outside(at string) string {
	own := x.scheme() + "://" + x.userHost()
	if strings.HasPrefix(at, "/") && !strings.HasPrefix(at, "//") {
		path := pageOutside(x.req.Route, at)
		if path == at {
			return at
		}
		return own + path // alone, it could begin with // and lead to another host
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

// isApplication reports whether the application means itself by an address: by that of an upstream, or by the
// host name that it got. It may leave out the port then, or add the one at which it listens.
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

// cookieOutside makes a cookie of the application one for the address that the user knows. It removes a
// Domain that is the application's and not the user's, because browsers would refuse the cookie.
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
			// Browsers take a cookie named __Host- only for /.
			at := pathOutside(x.req.Route, value)
			if at != value && !strings.HasPrefix(strings.ToLower(cookie), "__host-") {
				part = " Path=" + cmp.Or(strings.TrimSuffix(at, "/"), "/")
			}
		}
		kept = append(kept, part)
	}
	return strings.Join(kept, ";")
}

// isForeign reports whether a domain is the application's, and not the user's.
func (x *exchange) isForeign(domain string) bool {
	return !inDomain(x.req.Host, domain) && (inDomain(addressOf("", x.hostFor()).host, domain) ||
		slices.ContainsFunc(x.route.addresses, func(own address) bool { return inDomain(own.host, domain) }))
}

func inDomain(host, domain string) bool {
	return host == domain || strings.HasSuffix(host, "."+domain)
}

// address is a host in lower case and a port.
type address struct{ host, port string }

// addressOf reads the authority of a URL.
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
