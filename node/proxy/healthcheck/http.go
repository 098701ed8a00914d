package healthcheck

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const (
	maxRedirects = 10 // maximum number of redirects that a check follows
	// maxVisits limits how often a check requests the same URL with the same cookies. It allows a repeat,
	// because the first request may change the application's state.
	maxVisits    = 2
	quotedLength = 120
)

// Finding is a problem that an active check found in an upstream's responses.
type Finding struct {
	Cause, Remedy string // shown to administrators
	// Misconfigured indicates that the upstream is running, but its configuration does not match the route.
	Misconfigured bool
	isLoop        bool
	isMisdirected bool
}

func (f *Finding) Error() string { return f.Cause }

// IsMisconfigured reports whether err is a Finding that an administrator must fix.
func IsMisconfigured(err error) bool {
	finding, ok := errors.AsType[*Finding](err)
	return ok && finding.Misconfigured
}

// IsOutage reports whether status indicates that a server, or the backend behind a gateway, is unavailable.
func IsOutage(status int) bool {
	return status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout
}

func isRedirect(status int) bool {
	return status >= http.StatusMovedPermanently && status <= http.StatusSeeOther ||
		status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}

// Send sends a request to one address. It sets the scheme and the host of the request's URL.
type Send func(*http.Request) (*http.Response, error)

// Inconclusive is a problem that an anonymous check encountered but that may not affect users.
type Inconclusive struct {
	Cause, Remedy string // shown to administrators
}

func (i *Inconclusive) Error() string { return i.Cause }

// ErrClientRefused means that the application returned 403 only when the check sent forwarding headers. This
// is inconclusive, because an allowlist may admit users but not the check's client address.
var ErrClientRefused error = &Inconclusive{
	Cause: "it returns 403 to a check with forwarding headers such as X-Forwarded-For, but not to a check " +
		"without them",
	Remedy: "access it as a user. If users also get 403, add the proxies to the application's trusted " +
		"proxies, and check its IP allowlist"}

// Visitor holds the parameters of a visit's first request.
type Visitor struct {
	Method string // HEAD or GET
	Host   string // without a port
	Agent  string
}

// Visit opens the route's start page on a host as an anonymous browser would, and returns the final status.
// It follows redirects within the route and never contacts another server. If a HEAD visit finds a problem,
// it is repeated with GET, because users send GET. The error is a *Finding, an *Inconclusive, or an error
// returned by send.
func (r *Route) Visit(ctx context.Context, send Send, who Visitor) (status int, err error) {
	jar, _ := cookiejar.New(nil) // it never fails
	v := &visit{route: r, send: send, agent: who.Agent, method: who.Method, cookies: jar,
		seen: map[string]int{}}

	status, err = v.follow(ctx, &url.URL{Scheme: "https", Host: who.Host + r.Port(), Path: r.Path})
	if r.HasHealthCheck && !IsMisconfigured(err) {
		return status, nil
	}

	finding, _ := errors.AsType[*Finding](err)
	if finding != nil && v.method == http.MethodHead {
		who.Method = http.MethodGet
		return r.Visit(ctx, send, who)
	}
	if finding != nil && finding.isLoop && r.RequiresSignIn && !r.usersLoop(who.Host) {
		return status, &Inconclusive{
			Cause:  "it keeps redirecting unauthenticated requests, which is normal if it signs users in by a header",
			Remedy: `access it as a user. If the browser shows "too many redirects", ` + finding.Remedy}
	}
	if finding != nil && finding.isMisdirected && !r.Hosts[who.Host] && !r.wildcardIsMisdirected() {
		return status, &Inconclusive{
			Cause:  "it returns 421 for " + who.Host + ", which may not be one of its sites",
			Remedy: "access it as a user. If users also get 421, check the upstream's server_name"}
	}
	if finding != nil && len(r.Hosts) > 1 {
		finding.Cause = "for host " + who.Host + ", " + finding.Cause
	}
	return status, err
}

// visit holds the simulated browser's state during Route.Visit.
type visit struct {
	route         *Route
	send          Send
	agent, method string
	cookies       *cookiejar.Jar
	seen          map[string]int // visit counts, keyed by URL and cookies
	sent          *http.Request  // the last request, as the upstream received it
}

func (v *visit) follow(ctx context.Context, page *url.URL) (status int, err error) {
	forwarder := v.route.Forwarder
	for redirects := 0; ; redirects++ {
		req := v.request(ctx, page)
		if req == nil {
			return status, nil
		}

		key := page.String() + " " + req.Header.Get("Cookie")
		v.seen[key]++
		if v.seen[key] > maxVisits || redirects > maxRedirects {
			return status, redirectLoop(page)
		}

		var header http.Header
		status, header, err = v.fetch(req)
		if err != nil {
			return 0, err
		}
		if !isRedirect(status) {
			return status, v.diagnose(req, page, status)
		}
		if forwarder.IsInternal(page.Hostname(), header.Get("Location")) {
			return status, internalRedirect(header.Get("Location"))
		}

		forwarder.Rewrite(page.Host, header)
		v.cookies.SetCookies(page, (&http.Response{Header: header}).Cookies())
		page = redirectTarget(page, header.Get("Location"))
		if page == nil {
			return status, nil
		}
	}
}

// redirectTarget returns the page that a browser would open next, or nil if there is none.
func redirectTarget(page *url.URL, location string) *url.URL {
	next, err := page.Parse(location)
	if err != nil || location == "" || next.Scheme != "https" && next.Scheme != "http" {
		return nil
	}

	// The proxy redirects plain HTTP to HTTPS.
	next.Scheme, next.Host, next.User, next.Fragment = "https", strings.ToLower(next.Host), nil, ""
	return next
}

func (v *visit) request(ctx context.Context, page *url.URL) *http.Request {
	req := &http.Request{Method: v.method, URL: &url.URL{Path: "/"}, Host: page.Host,
		Header: http.Header{"User-Agent": {v.agent}, "Accept": {"text/html,*/*"}}}
	for _, c := range v.cookies.Cookies(page) {
		req.AddCookie(c)
	}
	return v.route.Forwarder.Request(ctx, v.method, page, req.Header)
}

// fetch sends req and returns the response status and headers. It does not read the body.
func (v *visit) fetch(req *http.Request) (int, http.Header, error) {
	req = req.Clone(req.Context())
	req.Method = v.method
	v.sent = req
	res, err := v.send(req)
	if err != nil {
		return 0, nil, err
	}
	res.Body.Close()

	unsupported := res.StatusCode == http.StatusMethodNotAllowed || res.StatusCode == http.StatusNotImplemented
	if unsupported && v.method == http.MethodHead {
		v.method = http.MethodGet
		status, header, err := v.fetch(req)
		if err == nil { // on error, fall back to the server's response to HEAD
			return status, header, nil
		}
	}
	return res.StatusCode, res.Header, nil
}

// diagnose returns the finding for a non-redirect response, or nil if there is no problem.
func (v *visit) diagnose(req *http.Request, page *url.URL, status int) error {
	if IsOutage(status) {
		return &Finding{
			Cause: fmt.Sprintf("its path %s returns %d %s", pathOf(page), status, http.StatusText(status)),
			Remedy: "check the application. If only this path fails, point the route's health check (health) at a " +
				"working path",
		}
	}
	if status == http.StatusMisdirectedRequest {
		return Misdirected(v.sent)
	}
	if status != http.StatusBadRequest && status != http.StatusForbidden {
		return nil
	}

	direct := req.Clone(req.Context())
	maps.DeleteFunc(direct.Header, func(name string, _ []string) bool {
		return name == "Forwarded" || strings.HasPrefix(name, "X-Forwarded-")
	})
	directStatus, _, err := v.fetch(direct)
	switch {
	case err != nil, directStatus == status:
		return nil //nolint:nilerr // the comparison has shown nothing
	case status == http.StatusForbidden:
		return ErrClientRefused
	}
	return &Finding{Misconfigured: true,
		Cause: "it returns 400 to requests with forwarding headers such as X-Forwarded-For, but not to " +
			"requests without them",
		Remedy: "add the proxies' addresses to the application's trusted proxies"}
}

// Misdirected returns the finding for an upstream that has responded to r with 421. The cause includes the
// remedy, because a warning shows only the cause.
func Misdirected(r *http.Request) *Finding {
	host := phrase.Clip((&url.URL{Host: cmp.Or(r.Host, r.URL.Host)}).Hostname(), quotedLength)
	if r.URL.Scheme != "https" {
		return &Finding{Misconfigured: true, isMisdirected: true,
			Cause: "it returns 421 Misdirected Request: it does not serve " + host + " on this port. Set the " +
				"route's host, or use its https:// port with server_name",
			Remedy: "add " + host + " to the application's sites, or set the route's host to a name that it serves"}
	}
	return &Finding{Misconfigured: true, isMisdirected: true,
		Cause: "it returns 421 Misdirected Request, probably because the upstream's server_name does not match " +
			"the Host header, " + host,
		Remedy: "set the upstream's server_name to " + host + ", which its certificate must include, or set the " +
			"route's host to the upstream's name"}
}

func redirectLoop(page *url.URL) *Finding {
	return &Finding{Misconfigured: true, isLoop: true,
		Cause: "it has a redirect loop at " + pathOf(page) + `, so browsers show "too many redirects"`,
		Remedy: "make the application trust X-Forwarded-Proto, or use its https:// port in upstreams. Also " +
			"compare its base URL with the route's hosts, path and upstream_path"}
}

func internalRedirect(location string) *Finding {
	origin := "an internal name"
	u, err := url.Parse(location)
	if err == nil { // show only the host, since the rest of the URL may hold a secret
		origin = phrase.Clip(u.Host, quotedLength)
	}
	return &Finding{Misconfigured: true,
		Cause:  "it redirects users to " + origin + ", which is an internal address",
		Remedy: "set the application's base URL to the route's address, or make it trust X-Forwarded-Host"}
}

// pathOf returns the path of page for use in messages. It omits the query, which may contain a secret.
func pathOf(page *url.URL) string { return phrase.Clip(page.EscapedPath(), quotedLength) }
