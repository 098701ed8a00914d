package resource

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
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
	// Closes an SSH, database or TCP connection after this long without activity; default: never.
	IdleTimeout Duration `json:"idle_timeout,omitzero" yaml:"idle_timeout"`
	// How often each user or service may send a request, at each node; default: no limit.
	Rate Rate `json:"rate,omitzero" yaml:"rate"`
	// A browser's requests go to the upstream that answered its first one.
	Affinity bool `json:"affinity,omitempty" yaml:"affinity"`
	// How nodes check the upstreams: a path, grpc, tcp or HealthPassive; default: by a handshake.
	Health string `json:"health,omitempty" yaml:"health"`
	// The application is the API server of a cluster.
	Kubernetes *Kubernetes `json:"kubernetes,omitempty" yaml:"kubernetes"`
	// Required with upstreams of the same scheme.
	SSH      *SSH      `json:"ssh,omitempty" yaml:"ssh"`
	Postgres *Postgres `json:"postgres,omitempty" yaml:"postgres"`
	MySQL    *MySQL    `json:"mysql,omitempty" yaml:"mysql"`

	file string
	line int
}

// PathForms are the forms of a path that a route must permit by AllowPaths, because applications read them in
// different ways.
func PathForms() []string {
	return []string{"encoded_slash", "double_slash", "semicolon", "backslash", formEncodedPercent, formNonUTF8}
}

// The path forms that servers decode in more than two ways.
const (
	formEncodedPercent = "encoded_percent"
	formNonUTF8        = "non_utf8"
)

// HostOfUpstream gives the application the Host of its upstream's URL.
const HostOfUpstream = "upstream"

// HealthPassive as Route.Health leaves upstreams alone until a request has failed.
const HealthPassive = "passive"

// Upstream is where the application listens.
type Upstream struct {
	// http, https, h2c, tcp, ssh, postgres or mysql, host and port alone; or unix:/path.
	URL    string `json:"url" yaml:"url"`
	Region string `json:"region,omitempty" yaml:"region"`
	CA     string `json:"ca,omitempty" yaml:"ca"`                  // PEM, for https; default: the system's roots
	Weight int    `json:"weight,omitempty" yaml:"weight,positive"` // 1 (default) to 100
	// In the certificate; default: the URL's host.
	ServerName string `json:"server_name,omitempty" yaml:"server_name"`
	MinTLS     string `json:"min_tls,omitempty" yaml:"min_tls"` // 1.2 (default) or 1.3
	// "full" (default) verifies the certificate's issuer and host name. "ca" verifies only that CA issued it.
	Verify string `json:"verify,omitempty" yaml:"verify"`
	// PEM of a certificate and its key, for applications that ask for one.
	ClientCertificate SecretRef `json:"client_certificate,omitzero" yaml:"client_certificate"`
	// For ssh: see HostKeys.
	HostKey string `json:"host_key,omitempty" yaml:"host_key"`
	// For ssh: the name by which users choose this one of many servers, or AnyServer.
	Server string `json:"server,omitempty" yaml:"server"`
	// For postgres and mysql: connect without TLS.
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
	hostRule = lazy.MustCompile(
		`^(\*\.)?([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*$`)
	originRule = lazy.MustCompile(`^[a-z][a-z0-9+.-]*://(\*\.)?[a-z0-9-]+(\.[a-z0-9-]+)*(:[1-9][0-9]{0,4})?$`)
)
