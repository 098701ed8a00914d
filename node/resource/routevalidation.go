package resource

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/textproto"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

func validHost(h string) error {
	if len(h) > 253 || !hostRule.MatchString(h) {
		return fault.New(fault.Invalid,
			"host %.80q: must be a lower-case host name without a port; it may begin with *.", h)
	}
	return nil
}

// reservedHeaders lists the headers that a route may not set, because they control the connection or belong
// to the mesh.
var reservedHeaders = []string{
	"Connection", "Content-Encoding", "Content-Length", "Content-Type", "Cookie", "Destination", "Expect",
	"Forwarded", "Host", "Keep-Alive", "Origin", "Set-Cookie", "Te", "Trailer", "Transfer-Encoding", "Upgrade",
	"X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Port", "X-Forwarded-Prefix", "X-Forwarded-Proto",
	"X-Request-Id", "X-Script-Name",
}

// claims lists the claims that a claim header can carry.
var claims = []string{"subject", "email", "groups", "name", "user", usernameClaim}

func (r *Route) validate() error {
	p := &problems{validHead(r.Ref(), r.Kind)}
	r.validateAddress(p)
	*p = append(*p, oneLine("title", r.Title), oneLine("description", r.Description), oneLine("for", r.For),
		oneLine("contact", r.Contact), validIcon(r.Icon))
	r.validateUpstreams(p)
	r.validateHost(p)
	r.validateAnswer(p)
	r.validateTCP(p)
	r.validateIdleTimeout(p)
	r.validateGateway(p)
	r.validateFleet(p)
	r.validateMCP(p)
	r.validateOperations(p)
	r.validateKubernetes(p)
	r.validateAnswers(p)
	r.validateOrigins(p)
	r.validateAssertion(p)
	r.validateBareNames(p)
	r.validateHeaders(p)
	return errors.Join(*p...)
}

// problems collects a resource's validation errors.
type problems []error

func (p *problems) add(format string, args ...any) {
	*p = append(*p, fault.New(fault.Invalid, format, args...))
}

// at adds a problem with a field. Its text is the field's path followed by format.
func (p *problems) at(path, format string, args ...any) {
	*p = append(*p, diag.FieldError(path, format, args...))
}

func element(list string, i int) string { return fmt.Sprintf("%s[%d]", list, i) }

func upstreamField(i int, name string) string { return element("upstreams", i) + "." + name }

func (p *problems) oneOf(field, got string, known ...string) {
	if got != "" && !slices.Contains(known, got) {
		p.at(field, " %.40q%s", got, names.Suggest(got, known))
	}
}

const maxWords = 250 // maximum length of a human-readable field, in bytes

func oneLine(field, text string) error {
	if len(text) > maxWords || strings.ContainsFunc(text, unicode.IsControl) {
		return diag.FieldError(field, " %.40q: must be one line of at most %d bytes", text, maxWords)
	}
	return nil
}

// validateAddress validates the route's hosts and paths.
func (r *Route) validateAddress(p *problems) {
	if len(r.Hosts) == 0 {
		p.at("hosts", ": at least one is required")
	}
	for _, h := range r.Hosts {
		if err := validHost(h); err != nil {
			p.at("hosts", ": %w", err)
		}
	}

	if r.Path != "" && !plainPath(r.Path) {
		p.at("path", " %.80q: must start with / and contain only plain segments", r.Path)
	}
	if strings.HasPrefix(r.Path, "/.iapmesh") || strings.HasPrefix(r.Path, "/.well-known/iapmesh") {
		p.at("path", " %q is reserved for iapmesh", r.Path)
	}
	if r.UpstreamPath != "" && !plainPath(r.UpstreamPath) {
		p.at("upstream_path", " %.80q: must start with / and contain only plain segments", r.UpstreamPath)
	}

	for _, path := range r.AllowPaths {
		p.oneOf("allow_paths", path, PathForms()...)

		// These protocols infer a request's operation from its path, so the path must be unambiguous.
		if (path == formEncodedPercent || path == formNonUTF8) && (r.MCP != nil || r.Kubernetes != nil) {
			p.at("allow_paths", ": %s cannot be used with mcp or kubernetes", path)
		}
	}
}

func plainPath(path string) bool {
	return strings.HasPrefix(path, "/") && !strings.ContainsAny(path, "?#%;\\\x00") &&
		!strings.Contains(path, "//") &&
		!slices.ContainsFunc(strings.Split(path, "/"), func(s string) bool { return s == "." || s == ".." })
}

// validateUpstreams validates the route's upstreams and their health check.
func (r *Route) validateUpstreams(p *problems) {
	if r.Health != "" && r.Health != "tcp" && r.Health != HealthPassive &&
		(r.TCPPort() != "" || r.Health != "grpc" && !plainPath(r.Health)) {
		p.at("health", " %.80q: must be a path such as /healthz, grpc, tcp or passive; for %s:// upstreams, "+
			"it must be tcp or passive", r.Health, cmp.Or(r.Gateway(), schemeTCP))
	}

	for i, u := range r.Upstreams {
		// Nodes of release 0.8 cannot load a route without the port, so it has no default.
		withPort := strings.TrimSuffix(u.URL, "/") + ":" + scheme.Of(u.URL).Port
		switch {
		case plainURL(u.URL):
		case scheme.Of(u.URL).Port != "" && strings.Count(u.URL, ":") == 1 && plainURL(withPort):
			p.at(upstreamField(i, "url"), " %.200q: add the port, as in %.200q", u.URL, withPort)
		default:
			p.at(upstreamField(i, "url"), " %.200q: must be %s with host and port only, or unix:/path. "+
				"A path belongs in the route's path or upstream_path", u.URL,
				scheme.Listed(scheme.Scheme.Tunnel, "or", "http", "https", "h2c"))
		}

		if u.Weight < 0 || u.Weight > 100 {
			p.at(upstreamField(i, "weight"), " %d: must be between 1 and 100", u.Weight)
		}
		p.oneOf("min_tls", u.MinTLS, "1.2", "1.3")
		if !strings.HasPrefix(u.URL, "https:") && !u.tunnel().StartsTLS && u.hasTLSOptions() {
			p.at(element("upstreams", i), ": server_name, min_tls and client_certificate are only for %s",
				tlsSchemes("and", "https"))
		}
		u.validateVerify(p, i)

		if u.Region != "" {
			*p = append(*p, fault.About(names.ValidRegion(u.Region), diag.Field.Ref(upstreamField(i, "region"))))
		}
		if err := checkCA(u.CA); err != nil {
			*p = append(*p, diag.FieldError(upstreamField(i, "ca"), ": %w", err))
		}
	}
}

// validateVerify checks how the certificate of the upstream at index i is verified.
func (u Upstream) validateVerify(p *problems, i int) {
	field := upstreamField(i, "verify")
	p.oneOf(field, u.Verify, "full", "ca")

	switch {
	case u.Verify == "":
	case u.Plaintext || !strings.HasPrefix(u.URL, "https:") && !u.tunnel().StartsTLS:
		p.at(field, ": only for %s, and not with plaintext", tlsSchemes("and", "https"))
	case u.Verify == "ca" && u.CA == "":
		p.at(field, ": ca requires the server's own CA in upstreams[%d].ca. With the system's CAs, the "+
			"certificate of any website would be accepted", i)
	}
}

// validateHost validates the Host header that is sent to the application.
func (r *Route) validateHost(p *problems) {
	host, port, found := strings.Cut(r.Host, ":")
	if r.Host != "" && (!hostRule.MatchString(host) || strings.HasPrefix(host, "*") || len(host) > 253 ||
		found && !plainPort(port)) {
		p.at("host", " %.80q: must be upstream or a host name, in lower case", r.Host)
	}
}

// validateAnswer validates the route's redirect and fixed response.
func (r *Route) validateAnswer(p *problems) {
	if r.AnswersItself() && len(r.Upstreams) > 0 || r.Redirect != "" && r.Answer != (Answer{}) {
		p.at("upstreams", ", redirect and answer are mutually exclusive")
	}
	if r.Answer != (Answer{}) && (r.Answer.Status < 200 || r.Answer.Status > 599 || r.Answer.Status/100 == 3) {
		p.at("answer.status", " %d: must be 200 to 299, or 400 to 599", r.Answer.Status)
	}
	if strings.ContainsFunc(r.Answer.ContentType, unicode.IsControl) {
		p.at("answer.content_type", ": must be one line")
	}

	if r.Redirect == "" {
		return
	}
	u, err := url.Parse(r.Redirect)
	if err != nil || !strings.HasPrefix(u.Path, "/") || u.User != nil || (u.Scheme == "") != (u.Host == "") ||
		u.Scheme != "" && u.Scheme != "http" && u.Scheme != "https" {
		p.at("redirect", " %.200q: must be a URL or a path, such as https://new.example.com/", r.Redirect)
	} else if strings.HasSuffix(r.Redirect, "/") &&
		(strings.ContainsAny(r.Redirect, "?#") || !plainPath(u.Path)) {
		p.at("redirect", " %.200q: must have only plain segments, and no ? or #, if it ends with /", r.Redirect)
	}
}

func plainURL(s string) bool {
	if socket, ok := strings.CutPrefix(s, "unix:"); ok {
		return plainPath(socket) && len(socket) > 1 && len(socket) <= 100
	}
	u, err := url.Parse(s)
	return err == nil && u.Hostname() != "" && u.User == nil && (u.Path == "" || u.Path == "/") &&
		!strings.ContainsAny(s, "?#") &&
		(u.Scheme == "http" || u.Scheme == "https" || u.Scheme == "h2c" ||
			(u.Scheme == schemeTCP || Upstream{URL: s}.tunnelScheme() != "") && plainPort(u.Port()))
}

// validateAnswers validates the route's staleness and audit settings.
func (r *Route) validateAnswers(p *problems) {
	p.oneOf("on_stale", r.OnStale, "deny", "allow")
	if r.OnStale != "" && r.MaxStaleness == 0 {
		p.at("on_stale", ": requires max_staleness, such as max_staleness: 24h")
	}
	if r.MaxStaleness != 0 && r.MaxStaleness < Duration(MinMaxStaleness) {
		p.at("max_staleness", " %s: must be at least 2s (nodes refresh their view each second)",
			time.Duration(r.MaxStaleness))
	}

	p.oneOf("audit.durable", r.Audit.Durable, "before_answer", "before_forward", "after_answer")
	if r.AfterAnswer() && (r.TCPPort() != "" || r.MCP != nil || r.Kubernetes != nil) {
		p.at("audit.durable", ": after_answer is only for plain HTTP routes; use before_answer")
	}
	p.oneOf("audit.on_failure", r.Audit.OnFailure, "refuse", "serve")
	if r.Audit.Content && r.MCP == nil && r.Kubernetes == nil && r.Gateway() == "" {
		p.at("audit.content", ": only a route with mcp, kubernetes, ssh, postgres or mysql has content to record")
	}
	if r.Audit.Input && (!r.Audit.Content || r.SSH == nil && r.Kubernetes == nil) {
		p.at("audit.input", ": only for a route with ssh or kubernetes, and with audit.content")
	}
}

// validateOrigins validates the route's cross-origin settings.
func (r *Route) validateOrigins(p *problems) {
	p.oneOf("cross_origin", r.CrossOrigin, "refuse_websockets", "refuse", "allow")
	if len(r.FrameOrigins) > 0 && r.CrossOrigin != "" && r.CrossOrigin != "refuse" {
		p.at("cross_origin", ": must be refuse with frame_origins, because browsers then send the session cookie "+
			"with requests from any website")
	}

	for i, o := range slices.Concat(r.TrustedOrigins, r.CORS.Origins, r.FrameOrigins) {
		field := "trusted_origins"
		if i -= len(r.TrustedOrigins); i >= 0 {
			field = "cors.origins"
		}
		if i >= len(r.CORS.Origins) {
			field = "frame_origins"
		}
		usualPort := strings.HasPrefix(o, "https:") && strings.HasSuffix(o, ":443") ||
			strings.HasPrefix(o, "http:") && strings.HasSuffix(o, ":80")
		if usualPort || !originRule.MatchString(o) {
			p.at(field,
				" %.80q: expected a lowercase origin such as https://shop.example.com or https://*.example.com, "+
					"without the default port", o)
		}
	}
}

// validateAssertion validates the headers that identify the caller to the application.
func (r *Route) validateAssertion(p *problems) {
	p.oneOf("assertion.groups", r.Assertion.Groups, "matched", "all", "none")
	for _, header := range slices.Sorted(maps.Keys(r.Assertion.ClaimHeaders)) {
		claim := r.Assertion.ClaimHeaders[header]
		if !slices.Contains(claims, claim) {
			p.at("assertion.claim_headers", ".%.60s %.40q%s", header, claim, names.Suggest(claim, claims))
		}
	}

	set := map[string]bool{}
	for _, h := range r.claimHeaderNames() {
		canonical := textproto.CanonicalMIMEHeaderKey(h)
		if err := CheckClaimHeader(h); err != nil {
			p.at("assertion", ": %v", err)
		}
		if set[canonical] {
			p.at("assertion", ": header %.60q is set twice", h)
		}
		set[canonical] = true
	}
}

// CheckClaimHeader returns an Invalid error if a route cannot send a claim in the header with this name.
func CheckClaimHeader(name string) error {
	if !settable(textproto.CanonicalMIMEHeaderKey(name)) {
		return fault.New(fault.Invalid, "header %.60q cannot be set%s", name, underscoreHint(name))
	}
	return nil
}

// underscoreHint suggests a header for the name of a CGI variable, such as REMOTE_USER.
func underscoreHint(name string) string {
	variable := strings.TrimPrefix(strings.ToUpper(name), "HTTP_")
	header := textproto.CanonicalMIMEHeaderKey(strings.ReplaceAll(variable, "_", "-"))
	if !settable(header) {
		return ""
	}
	return fmt.Sprintf(", because many servers drop headers with underscores. Use %s, which WSGI and CGI "+
		"applications receive as HTTP_%s", header, strings.ReplaceAll(variable, "-", "_"))
}

// validateHeaders checks the headers that the route sets or removes.
func (r *Route) validateHeaders(p *problems) {
	requests := map[string]bool{}
	for _, of := range []struct {
		field   string
		headers map[string]string
		set     map[string]bool
	}{
		{"request_headers", r.RequestHeaders, requests}, {"secret_headers", r.SecretHeaders, requests},
		{"response_headers", r.ResponseHeaders, map[string]bool{}},
	} {
		for _, h := range slices.Sorted(maps.Keys(of.headers)) {
			canonical, value := textproto.CanonicalMIMEHeaderKey(h), of.headers[h]
			if !settable(canonical) {
				p.at(of.field, ": header %.60q cannot be set", h)
			}
			if of.field != "response_headers" && identity.BelievedHeader(identity.FoldHeader(new([128]byte), h)) {
				p.at(of.field, ": header %.60q tells applications who the caller is or what was requested. Use "+
					"assertion.claim_headers to pass the caller's identity", h)
			}
			if of.set[canonical] {
				p.at(of.field, ": header %.60q is set twice", h)
			}
			of.set[canonical] = true
			if len(value) > maxHeader || strings.ContainsFunc(value, unicode.IsControl) {
				p.at(of.field, ".%.60s: must be one line of at most %d bytes", h, maxHeader)
			}
			if of.field == "secret_headers" {
				*p = append(*p, validName("secret_headers."+h, value))
			}
		}
	}
}

// requestHeaders returns the canonical names of the headers that the route sets or removes in requests.
func (r *Route) requestHeaders() []string {
	if len(r.RequestHeaders)+len(r.SecretHeaders) == 0 {
		return nil
	}

	all := slices.Concat(slices.Sorted(maps.Keys(r.RequestHeaders)), slices.Sorted(maps.Keys(r.SecretHeaders)))
	for i, h := range all {
		all[i] = textproto.CanonicalMIMEHeaderKey(h)
	}
	return all
}

const maxHeader = 4 << 10 // maximum length of a header value that a route sets, in bytes

func (r *Route) claimHeaderNames() []string {
	names := slices.AppendSeq(slices.Clone(r.Assertion.Headers), maps.Keys(r.Assertion.ClaimHeaders))
	slices.Sort(names)
	return names
}

// settable reports whether a route may set the header with the canonical name h.
func settable(h string) bool {
	return validHeader(h) && !slices.Contains(reservedHeaders, h) && !strings.HasPrefix(h, "Proxy-") &&
		!strings.HasPrefix(h, "X-Iapmesh-") && !strings.HasPrefix(h, "Sec-")
}

func validHeader(h string) bool {
	return h != "" && len(h) <= 128 && !strings.ContainsFunc(h, func(c rune) bool {
		return !(c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '-')
	})
}
