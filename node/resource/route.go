package resource

import (
	"cmp"
	"crypto/x509"
	"errors"
	"maps"
	"net/textproto"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/names"
	"github.com/iapmesh/iapmesh/internal/scheme"
	"github.com/iapmesh/iapmesh/policy"
)

// Route is one application, or a part of one, behind the mesh.
type Route struct {
	Kind  string   `json:"kind" yaml:"kind"`
	Name  string   `json:"name" yaml:"name"`
	Hosts []string `json:"hosts" yaml:"hosts"`
	Path  string   `json:"path,omitempty" yaml:"path"` // prefix by segments; default /
	// What people read about the application. Everybody who has signed in can see the title, and For and Contact
	// if they may not open it.
	Title       string `json:"title,omitempty" yaml:"title"` // default: the name
	Description string `json:"description,omitempty" yaml:"description"`
	For         string `json:"for,omitempty" yaml:"for"`         // completes "Billing is for"
	Contact     string `json:"contact,omitempty" yaml:"contact"` // completes "ask"; default: that of Settings
	// On the portal: an image as Organization.Logo, or a few characters; default: the initials of the title.
	Icon string `json:"icon,omitempty" yaml:"icon"`
	// What the application gets instead of Path; default: the same.
	UpstreamPath string `json:"upstream_path,omitempty" yaml:"upstream_path"`
	// None: the route answers by itself, or only an ingress forwards its requests.
	Upstreams []Upstream `json:"upstreams,omitempty" yaml:"upstreams"`
	// An address, instead of upstreams. If it ends with /, what follows Path is appended.
	Redirect          string            `json:"redirect,omitempty" yaml:"redirect"`
	Answer            Answer            `json:"answer,omitzero" yaml:"answer"`
	IdentityProviders []string          `json:"identity_providers,omitempty" yaml:"identity_providers"`
	Allow             []policy.Item     `json:"allow,omitempty" yaml:"allow"`
	Deny              []policy.Item     `json:"deny,omitempty" yaml:"deny"`
	Zone              string            `json:"zone,omitempty" yaml:"zone"`
	Sensitivity       int64             `json:"sensitivity,omitempty" yaml:"sensitivity"`
	Tags              map[string]string `json:"tags,omitempty" yaml:"tags"`
	// The unauthenticated get 401, never a redirect.
	API          bool      `json:"api,omitempty" yaml:"api"`
	MaxStaleness Duration  `json:"max_staleness,omitzero" yaml:"max_staleness"`
	OnStale      string    `json:"on_stale,omitempty" yaml:"on_stale"` // deny (default) or allow
	Audit        Audit     `json:"audit,omitzero" yaml:"audit"`
	Assertion    Assertion `json:"assertion,omitzero" yaml:"assertion"`
	// The application is an MCP server; nil: it is not.
	MCP *MCP `json:"mcp,omitempty" yaml:"mcp"`

	// The Host that the application gets: the user's (default), HostOfUpstream, or a name.
	Host string `json:"host,omitempty" yaml:"host"`
	// Headers that requests to the application, and its answers, get; empty: that they lose.
	RequestHeaders  map[string]string `json:"request_headers,omitempty" yaml:"request_headers"`
	ResponseHeaders map[string]string `json:"response_headers,omitempty" yaml:"response_headers"`
	// Header of requests: name of the secret that it holds.
	SecretHeaders map[string]string `json:"secret_headers,omitempty" yaml:"secret_headers"`
	// See PathForms.
	AllowPaths []string `json:"allow_paths,omitempty" yaml:"allow_paths"`
	// The application distinguishes /Admin and /admin.
	ExactPaths bool `json:"exact_paths,omitempty" yaml:"exact_paths"`
	// refuse_websockets (default), refuse or allow.
	CrossOrigin string `json:"cross_origin,omitempty" yaml:"cross_origin"`
	// Whose pages may send all the same.
	TrustedOrigins []string `json:"trusted_origins,omitempty" yaml:"trusted_origins"`
	CORS           CORS     `json:"cors,omitzero" yaml:"cors"`
	// Of other sites, whose pages may show the application in a frame.
	FrameOrigins []string `json:"frame_origins,omitempty" yaml:"frame_origins"`
	// To the response's head; default 60s.
	Timeout Duration `json:"timeout,omitzero" yaml:"timeout"`
	// For the next part of a request's body, but for streams; default 60s.
	BodyTimeout Duration `json:"body_timeout,omitzero" yaml:"body_timeout"`
	// For a connection to an upstream, with TLS; default 5s.
	ConnectTimeout Duration `json:"connect_timeout,omitzero" yaml:"connect_timeout"`
	// A browser's requests go to the upstream that answered its first one.
	Affinity bool `json:"affinity,omitempty" yaml:"affinity"`
	// How nodes check the upstreams: a path, grpc, tcp or HealthPassive; default: by a handshake.
	Health string `json:"health,omitempty" yaml:"health"`
	// The application is the API server of a cluster.
	Kubernetes *Kubernetes `json:"kubernetes,omitempty" yaml:"kubernetes"`
	// Required with upstreams of the same scheme.
	SSH      *SSH      `json:"ssh,omitempty" yaml:"ssh"`
	Postgres *Postgres `json:"postgres,omitempty" yaml:"postgres"`

	file string
	line int
}

// PathForms are the forms of a path that a route must permit by AllowPaths, because applications read them in
// different ways.
func PathForms() []string { return []string{"encoded_slash", "double_slash", "semicolon", "backslash"} }

// HostOfUpstream gives the application the Host of its upstream's URL.
const HostOfUpstream = "upstream"

// HealthPassive as Route.Health leaves upstreams alone until a request has failed.
const HealthPassive = "passive"

// Upstream is where the application listens.
type Upstream struct {
	// http, https, h2c, tcp, ssh or postgres, host and port alone; or unix:/path.
	URL    string `json:"url" yaml:"url"`
	Region string `json:"region,omitempty" yaml:"region"`
	CA     string `json:"ca,omitempty" yaml:"ca"`                  // PEM, for https; default: the system's roots
	Weight int    `json:"weight,omitempty" yaml:"weight,positive"` // 1 (default) to 100
	// In the certificate; default: the URL's host.
	ServerName string `json:"server_name,omitempty" yaml:"server_name"`
	MinTLS     string `json:"min_tls,omitempty" yaml:"min_tls"` // 1.2 (default) or 1.3
	// PEM of a certificate and its key, for applications that ask for one.
	ClientCertificate SecretRef `json:"client_certificate,omitzero" yaml:"client_certificate"`
	// For ssh: see HostKeys.
	HostKey string `json:"host_key,omitempty" yaml:"host_key"`
	// For postgres: connect without TLS.
	Plaintext bool `json:"plaintext,omitempty" yaml:"plaintext"`
}

// Answer is what users get from a route without an application.
type Answer struct {
	Status      int    `json:"status" yaml:"status"`
	Text        string `json:"text,omitempty" yaml:"text"`
	ContentType string `json:"content_type,omitempty" yaml:"content_type"` // default text/plain
}

// CORS names the origins whose scripts may call the route and read its answers.
type CORS struct {
	Origins []string `json:"origins,omitempty" yaml:"origins"`
}

// Audit says how a route's decisions are kept.
type Audit struct {
	// before_answer (default), before_forward or after_answer
	Durable   string `json:"durable,omitempty" yaml:"durable"`
	OnFailure string `json:"on_failure,omitempty" yaml:"on_failure"` // refuse (default) or serve
	// Also record what only owners may read: the output of commands, the arguments of tools.
	Content bool `json:"content,omitempty" yaml:"content"`
	// With Content: also record the beginning of what commands without a terminal read.
	Input bool `json:"input,omitempty" yaml:"input"`
}

// Assertion says what the application is told of the user.
type Assertion struct {
	// Default: the request's host.
	RecipientGroup string `json:"audience,omitempty" yaml:"audience"`
	// Further names for the assertion.
	Headers []string `json:"headers,omitempty" yaml:"headers"`
	// Which of the user's groups the application learns: matched (default) are those that policies of the route
	// name; all; none.
	Groups string `json:"groups,omitempty" yaml:"groups"`
	// Header: subject, email, groups, name, user.
	ClaimHeaders map[string]string `json:"claim_headers,omitempty" yaml:"claim_headers"`
}

// Called is what people call the application.
func (r *Route) Called() string { return cmp.Or(r.Title, r.Name) }

// ForWhom is a sentence for those who may not open it; empty if the owner has not said whom it is for.
func (r *Route) ForWhom() string {
	if r.For == "" {
		return ""
	}
	return r.Called() + " is for " + strings.TrimRight(r.For, ". ") + "."
}

// ContactOf is whom to ask about a route.
func (c *Configuration) ContactOf(r *Route) string {
	if c.Settings == nil {
		return cmp.Or(r.Contact, "the owner of this application")
	}
	return cmp.Or(r.Contact, c.Settings.Contact, "the owner of this application")
}

// Ref names the route.
func (r *Route) Ref() Ref { return Ref{"Route", r.Name} }

func (r *Route) setSource(file string, line int) { r.file, r.line = file, line }

// DenyStale reports what on_stale says; deny is the default.
func (r *Route) DenyStale() bool { return r.OnStale != "allow" }

// BeforeForward reports whether the decision must be on disk before the application sees the request.
func (r *Route) BeforeForward() bool { return r.Audit.Durable == "before_forward" }

// AfterAnswer reports whether a response may be sent before its decision is on disk.
func (r *Route) AfterAnswer() bool { return r.Audit.Durable == "after_answer" }

// ServeUnrecorded reports whether the route serves, with a counted gap, while the spool cannot take a record.
func (r *Route) ServeUnrecorded() bool { return r.Audit.OnFailure == "serve" }

// AnswersItself reports whether the route needs no application.
func (r *Route) AnswersItself() bool { return r.Redirect != "" || r.Answer != Answer{} }

// Permits reports whether a path form that is refused by default is allowed here.
func (r *Route) Permits(form string) bool { return slices.Contains(r.AllowPaths, form) }

// Trusts reports whether pages of that origin, as a browser writes it, may send requests to the route like
// its own.
func (r *Route) Trusts(origin string) bool {
	return among(r.TrustedOrigins, origin) || r.Shares(origin)
}

// Shares reports whether scripts of that origin may read the route's answers.
func (r *Route) Shares(origin string) bool { return among(r.CORS.Origins, origin) }

// Frames reports whether pages of that origin may show the route's pages in a frame.
func (r *Route) Frames(origin string) bool { return among(r.FrameOrigins, origin) }

func among(origins []string, origin string) bool {
	if len(origins) == 0 {
		return false
	}
	scheme, host, _ := strings.Cut(strings.ToLower(origin), "://")
	_, above, _ := strings.Cut(host, ".")
	return slices.ContainsFunc(origins, func(known string) bool {
		return known == scheme+"://"+host || above != "" && known == scheme+"://*."+above
	})
}

// Takes reports whether users sign in to the route by that identity provider. A session by any other is
// nobody's here. Services do not sign in: policies alone decide on them.
func (r *Route) Takes(provider string) bool {
	return provider == identity.ServiceProvider || slices.Contains(r.IdentityProviders, provider)
}

// Selected reports whether a route selector covers the route: empty covers all, otherwise a comma-separated
// list of route names, of name prefixes ending in *, or of tag:key=value.
func (r *Route) Selected(selector string) bool {
	if selector == "" {
		return true
	}
	for term := range strings.SplitSeq(selector, ",") {
		term = strings.TrimSpace(term)
		if tag, ok := strings.CutPrefix(term, "tag:"); ok {
			key, value, _ := strings.Cut(tag, "=")
			if have, ok := r.Tags[key]; ok && have == value {
				return true
			}
			continue
		}
		if prefix, ok := strings.CutSuffix(term, "*"); ok && strings.HasPrefix(r.Name, prefix) {
			return true
		}
		if term == r.Name {
			return true
		}
	}
	return false
}

var (
	hostRule = regexp.MustCompile(
		`^(\*\.)?([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*$`)
	originRule = regexp.MustCompile(`^[a-z][a-z0-9+.-]*://(\*\.)?[a-z0-9-]+(\.[a-z0-9-]+)*(:[1-9][0-9]{0,4})?$`)
)

func validHost(h string) error {
	if len(h) > 253 || !hostRule.MatchString(h) {
		return fault.New(fault.Invalid,
			"host %.80q: must be a lower-case host name without a port; it may begin with *.", h)
	}
	return nil
}

// reservedHeaders may not be set by a route: they steer the connection, or belong to us.
var reservedHeaders = []string{
	"Connection", "Content-Encoding", "Content-Length", "Content-Type", "Cookie", "Destination", "Expect",
	"Forwarded", "Host", "Keep-Alive", "Origin", "Set-Cookie", "Te", "Trailer", "Transfer-Encoding", "Upgrade",
	"X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Port", "X-Forwarded-Prefix", "X-Forwarded-Proto",
	"X-Request-Id", "X-Script-Name",
}

// claims are what a claim header can say.
var claims = []string{"subject", "email", "groups", "name", "user"}

func (r *Route) validate() error {
	p := &problems{validHead(r.Ref(), r.Kind)}
	r.validateAddress(p)
	*p = append(*p, oneLine("title", r.Title), oneLine("description", r.Description), oneLine("for", r.For),
		oneLine("contact", r.Contact), validIcon(r.Icon))
	r.validateUpstreams(p)
	r.validateHost(p)
	r.validateAnswer(p)
	r.validateTCP(p)
	r.validateGateway(p)
	r.validateMCP(p)
	r.validateOperations(p)
	r.validateKubernetes(p)
	r.validateAnswers(p)
	r.validateOrigins(p)
	r.validateAssertion(p)
	r.validateHeaders(p)
	return errors.Join(*p...)
}

// problems collects what is wrong with a resource.
type problems []error

func (p *problems) add(format string, args ...any) {
	*p = append(*p, fault.New(fault.Invalid, format, args...))
}

func (p *problems) oneOf(field, got string, known ...string) {
	if got != "" && !slices.Contains(known, got) {
		p.add("%s %.40q%s", field, got, names.Suggest(got, known))
	}
}

const maxWords = 250 // bytes of a text for people

func oneLine(field, text string) error {
	if len(text) > maxWords || strings.ContainsFunc(text, unicode.IsControl) {
		return fault.New(fault.Invalid, "%s %.40q: must be one line of at most %d bytes", field, text, maxWords)
	}
	return nil
}

// validateAddress checks which requests the route takes: its hosts and its path.
func (r *Route) validateAddress(p *problems) {
	if len(r.Hosts) == 0 {
		p.add("hosts: at least one is required")
	}
	for _, h := range r.Hosts {
		if err := validHost(h); err != nil {
			p.add("hosts: %w", err)
		}
	}
	if r.Path != "" && !plainPath(r.Path) {
		p.add("path %.80q: must be / and plain segments", r.Path)
	}
	if strings.HasPrefix(r.Path, "/.iapmesh") || strings.HasPrefix(r.Path, "/.well-known/iapmesh") {
		p.add("path %q is reserved for iapmesh", r.Path)
	}
	if r.UpstreamPath != "" && !plainPath(r.UpstreamPath) {
		p.add("upstream_path %.80q: must be / and plain segments", r.UpstreamPath)
	}
	for _, path := range r.AllowPaths {
		p.oneOf("allow_paths", path, PathForms()...)
	}
}

func plainPath(path string) bool {
	return strings.HasPrefix(path, "/") && !strings.ContainsAny(path, "?#%;\\\x00") &&
		!strings.Contains(path, "//") &&
		!slices.ContainsFunc(strings.Split(path, "/"), func(s string) bool { return s == "." || s == ".." })
}

// validateUpstreams checks where requests go.
func (r *Route) validateUpstreams(p *problems) {
	if r.Health != "" && r.Health != "tcp" && r.Health != HealthPassive &&
		(r.TCPPort() != "" || r.Health != "grpc" && !plainPath(r.Health)) {
		p.add("health %.80q: must be a path such as /healthz, grpc, tcp or passive; for %s:// upstreams, it must "+
			"be tcp or passive", r.Health, cmp.Or(r.Gateway(), schemeTCP))
	}
	for i, u := range r.Upstreams {
		if !plainURL(u.URL) {
			p.add("upstreams[%d].url %.200q: must be %s with host and port only, or unix:/path", i, u.URL,
				scheme.Listed(scheme.Scheme.Tunnel, "or", "http", "https", "h2c"))
		}
		if u.Weight < 0 || u.Weight > 100 {
			p.add("upstreams[%d].weight %d: must be between 1 and 100", i, u.Weight)
		}
		p.oneOf("min_tls", u.MinTLS, "1.2", "1.3")
		if !strings.HasPrefix(u.URL, "https:") && !u.tunnel().StartsTLS && u.hasTLSOptions() {
			p.add("upstreams[%d]: server_name, min_tls and client_certificate are only for %s", i,
				tlsSchemes("and", "https"))
		}
		if u.Region != "" {
			*p = append(*p, names.ValidRegion(u.Region))
		}
		if u.CA != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(u.CA)) {
			p.add("upstreams[%d].%w", i, noCertificate("ca", u.CA))
		}
	}
}

// validateHost checks the Host that the application gets.
func (r *Route) validateHost(p *problems) {
	host, port, found := strings.Cut(r.Host, ":")
	if r.Host != "" && (!hostRule.MatchString(host) || strings.HasPrefix(host, "*") || len(host) > 253 ||
		found && !plainPort(port)) {
		p.add("host %.80q: must be upstream or a host name, in lower case", r.Host)
	}
}

// validateAnswer checks what the route answers without an application.
func (r *Route) validateAnswer(p *problems) {
	if r.AnswersItself() && len(r.Upstreams) > 0 || r.Redirect != "" && r.Answer != (Answer{}) {
		p.add("only one of upstreams, redirect and answer is possible")
	}
	if r.Answer != (Answer{}) && (r.Answer.Status < 200 || r.Answer.Status > 599 || r.Answer.Status/100 == 3) {
		p.add("answer.status %d: must be 200 to 299, or 400 to 599", r.Answer.Status)
	}
	if strings.ContainsFunc(r.Answer.ContentType, unicode.IsControl) {
		p.add("answer.content_type: must be one line")
	}
	if r.Redirect == "" {
		return
	}
	u, err := url.Parse(r.Redirect)
	if err != nil || !strings.HasPrefix(u.Path, "/") || u.User != nil || (u.Scheme == "") != (u.Host == "") ||
		u.Scheme != "" && u.Scheme != "http" && u.Scheme != "https" {
		p.add("redirect %.200q: must be a URL or a path, such as https://new.example.com/", r.Redirect)
	} else if strings.HasSuffix(r.Redirect, "/") &&
		(strings.ContainsAny(r.Redirect, "?#") || !plainPath(u.Path)) {
		p.add("redirect %.200q: must have only plain segments, and no ? or #, if it ends with /", r.Redirect)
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

// validateAnswers checks when the route answers although something is old or cannot be recorded.
func (r *Route) validateAnswers(p *problems) {
	p.oneOf("on_stale", r.OnStale, "deny", "allow")
	if r.OnStale != "" && r.MaxStaleness == 0 {
		p.add("on_stale: set max_staleness, too")
	}
	if r.MaxStaleness != 0 && r.MaxStaleness < Duration(2*time.Second) {
		p.add("max_staleness %s: must be at least 2s (nodes refresh their view each second)",
			time.Duration(r.MaxStaleness))
	}
	p.oneOf("audit.durable", r.Audit.Durable, "before_answer", "before_forward", "after_answer")
	if r.AfterAnswer() && (r.TCPPort() != "" || r.MCP != nil || r.Kubernetes != nil) {
		p.add("audit.durable: after_answer is only for plain HTTP routes; use before_answer")
	}
	p.oneOf("audit.on_failure", r.Audit.OnFailure, "refuse", "serve")
	if r.Audit.Content && r.MCP == nil && r.Kubernetes == nil && r.Gateway() == "" {
		p.add("audit.content: only a route with mcp, kubernetes, ssh or postgres has content to record")
	}
	if r.Audit.Input && (!r.Audit.Content || r.SSH == nil && r.Kubernetes == nil) {
		p.add("audit.input: only for a route with ssh or kubernetes, and with audit.content")
	}
}

// validateOrigins checks which pages of other hosts may send requests.
func (r *Route) validateOrigins(p *problems) {
	p.oneOf("cross_origin", r.CrossOrigin, "refuse_websockets", "refuse", "allow")
	if len(r.FrameOrigins) > 0 && r.CrossOrigin != "" && r.CrossOrigin != "refuse" {
		p.add("cross_origin: must be refuse with frame_origins, because browsers then send the session cookie " +
			"with requests of all websites")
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
			p.add(
				"%s %.80q: write it as https://shop.example.com or https://*.example.com, in lower case, with a port "+
					"only if it is not the default one", field, o)
		}
	}
}

// validateAssertion checks the headers that tell the application who calls.
func (r *Route) validateAssertion(p *problems) {
	p.oneOf("assertion.groups", r.Assertion.Groups, "matched", "all", "none")
	for _, header := range slices.Sorted(maps.Keys(r.Assertion.ClaimHeaders)) {
		claim := r.Assertion.ClaimHeaders[header]
		if !slices.Contains(claims, claim) {
			p.add("assertion.claim_headers.%.60s %.40q%s", header, claim, names.Suggest(claim, claims))
		}
	}
	set := map[string]bool{}
	for _, h := range r.claimHeaderNames() {
		canonical := textproto.CanonicalMIMEHeaderKey(h)
		if !settable(canonical) {
			p.add("assertion: header %.60q cannot be set", h)
		}
		if set[canonical] {
			p.add("assertion: header %.60q is set twice", h)
		}
		set[canonical] = true
	}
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
				p.add("%s: header %.60q cannot be set", of.field, h)
			}
			if of.field != "response_headers" && identity.BelievedHeader(identity.FoldHeader(new([128]byte), h)) {
				p.add("%s: header %.60q tells applications who the caller is, or what they ask for. Use "+
					"assertion.claim_headers to say who the caller is", of.field, h)
			}
			if of.set[canonical] {
				p.add("%s: header %.60q is set twice", of.field, h)
			}
			of.set[canonical] = true
			if len(value) > maxHeader || strings.ContainsFunc(value, unicode.IsControl) {
				p.add("%s.%.60s: must be one line of at most %d bytes", of.field, h, maxHeader)
			}
			if of.field == "secret_headers" {
				*p = append(*p, names.Valid("secret_headers."+h, value))
			}
		}
	}
}

// requestHeaders returns the canonical names of the headers that the route sets or removes in requests.
func (r *Route) requestHeaders() []string {
	all := slices.Concat(slices.Sorted(maps.Keys(r.RequestHeaders)), slices.Sorted(maps.Keys(r.SecretHeaders)))
	for i, h := range all {
		all[i] = textproto.CanonicalMIMEHeaderKey(h)
	}
	return all
}

const maxHeader = 4 << 10 // bytes of a header that a route sets

func (r *Route) claimHeaderNames() []string {
	names := slices.AppendSeq(slices.Clone(r.Assertion.Headers), maps.Keys(r.Assertion.ClaimHeaders))
	slices.Sort(names)
	return names
}

// settable reports whether a route may set a header. The name is canonical.
func settable(h string) bool {
	return validHeader(h) && !slices.Contains(reservedHeaders, h) && !strings.HasPrefix(h, "Proxy-") &&
		!strings.HasPrefix(h, "X-Iapmesh-") && !strings.HasPrefix(h, "Sec-")
}

func validHeader(h string) bool {
	return h != "" && len(h) <= 128 && !strings.ContainsFunc(h, func(c rune) bool {
		return !(c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '-')
	})
}
