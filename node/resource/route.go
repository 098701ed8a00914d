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
	Path  string   `json:"path,omitempty" yaml:"path"` // prefix of whole path segments; default /
	// Title, Description, For and Contact describe the application to users. Every signed-in user can see
	// Title, and sees For and Contact when denied access.
	Title       string `json:"title,omitempty" yaml:"title"` // defaults to Name
	Description string `json:"description,omitempty" yaml:"description"`
	For         string `json:"for,omitempty" yaml:"for"` // completes the sentence "Billing is for ..."
	// Contact completes the sentence "To get access, ask ...". It defaults to Settings.Contact.
	Contact string `json:"contact,omitempty" yaml:"contact"`
	// Icon is shown on the portal. It is an image in the format of Organization.Logo, or a few characters. The
	// default is the title's initials.
	Icon string `json:"icon,omitempty" yaml:"icon"`
	// UpstreamPath replaces the Path prefix in requests to the application. It defaults to Path.
	UpstreamPath string `json:"upstream_path,omitempty" yaml:"upstream_path"`
	// Upstreams is empty if the route responds by itself, or if only an ingress forwards its requests.
	Upstreams []Upstream `json:"upstreams,omitempty" yaml:"upstreams"`
	// Redirect is a URL to redirect to, instead of using upstreams. If it ends with /, the part of the request
	// path after Path is appended.
	Redirect          string            `json:"redirect,omitempty" yaml:"redirect"`
	Answer            Answer            `json:"answer,omitzero" yaml:"answer"`
	IdentityProviders []string          `json:"identity_providers,omitempty" yaml:"identity_providers"`
	Allow             []policy.Item     `json:"allow,omitempty" yaml:"allow"`
	Deny              []policy.Item     `json:"deny,omitempty" yaml:"deny"`
	Zone              string            `json:"zone,omitempty" yaml:"zone"`
	Sensitivity       int64             `json:"sensitivity,omitempty" yaml:"sensitivity"`
	Tags              map[string]string `json:"tags,omitempty" yaml:"tags"`
	// API makes unauthenticated requests receive a 401 instead of a redirect.
	API          bool      `json:"api,omitempty" yaml:"api"`
	MaxStaleness Duration  `json:"max_staleness,omitzero" yaml:"max_staleness"`
	OnStale      string    `json:"on_stale,omitempty" yaml:"on_stale"` // deny (default) or allow
	Audit        Audit     `json:"audit,omitzero" yaml:"audit"`
	Assertion    Assertion `json:"assertion,omitzero" yaml:"assertion"`
	// MCP is set if the application is an MCP server.
	MCP *MCP `json:"mcp,omitempty" yaml:"mcp"`

	// Host is the Host header sent to the application: the user's (the default), HostOfUpstream, or a host
	// name.
	Host string `json:"host,omitempty" yaml:"host"`
	// RequestHeaders and ResponseHeaders are set on the application's requests and responses. An empty value
	// removes the header.
	RequestHeaders  map[string]string `json:"request_headers,omitempty" yaml:"request_headers"`
	ResponseHeaders map[string]string `json:"response_headers,omitempty" yaml:"response_headers"`
	// SecretHeaders maps a request header to the name of the secret that holds its value.
	SecretHeaders map[string]string `json:"secret_headers,omitempty" yaml:"secret_headers"`
	// AllowPaths lists the PathForms that the route permits.
	AllowPaths []string `json:"allow_paths,omitempty" yaml:"allow_paths"`
	// ExactPaths indicates that the application distinguishes spellings such as /Admin and /admin.
	ExactPaths bool `json:"exact_paths,omitempty" yaml:"exact_paths"`
	// CrossOrigin is the policy for cross-origin requests: refuse_websockets (the default), refuse or allow.
	CrossOrigin string `json:"cross_origin,omitempty" yaml:"cross_origin"`
	// TrustedOrigins lists the origins that may send requests regardless of CrossOrigin.
	TrustedOrigins []string `json:"trusted_origins,omitempty" yaml:"trusted_origins"`
	CORS           CORS     `json:"cors,omitzero" yaml:"cors"`
	// FrameOrigins lists the origins of other sites that may show the application in a frame.
	FrameOrigins []string `json:"frame_origins,omitempty" yaml:"frame_origins"`
	// Timeout limits the wait for the response headers. The default is 60s.
	Timeout Duration `json:"timeout,omitzero" yaml:"timeout"`
	// BodyTimeout limits the wait for the next chunk of a request body, except for streams. The default is 60s.
	BodyTimeout Duration `json:"body_timeout,omitzero" yaml:"body_timeout"`
	// ConnectTimeout limits the time to connect to an upstream, including the TLS handshake. The default is 5s.
	ConnectTimeout Duration `json:"connect_timeout,omitzero" yaml:"connect_timeout"`
	// IdleTimeout closes an SSH, database or TCP connection after this long without activity. By default, there
	// is no timeout.
	IdleTimeout Duration `json:"idle_timeout,omitzero" yaml:"idle_timeout"`
	// Rate limits the requests of each user or service, per node. By default, there is no limit.
	Rate Rate `json:"rate,omitzero" yaml:"rate"`
	// Affinity sends all of a browser's requests to the upstream that served its first request.
	Affinity bool `json:"affinity,omitempty" yaml:"affinity"`
	// Health selects the upstreams' health check: a path, grpc, tcp or HealthPassive. The default is a
	// handshake.
	Health string `json:"health,omitempty" yaml:"health"`
	// Kubernetes is set if the application is a cluster's API server.
	Kubernetes *Kubernetes `json:"kubernetes,omitempty" yaml:"kubernetes"`
	// SSH, Postgres and MySQL are each required for upstreams with the corresponding scheme.
	SSH      *SSH      `json:"ssh,omitempty" yaml:"ssh"`
	Postgres *Postgres `json:"postgres,omitempty" yaml:"postgres"`
	MySQL    *MySQL    `json:"mysql,omitempty" yaml:"mysql"`

	file string
	line int
}

// PathForms returns the path forms that are refused unless a route lists them in AllowPaths, because
// applications interpret them in different ways.
func PathForms() []string {
	return []string{"encoded_slash", "double_slash", "semicolon", "backslash", formEncodedPercent, formNonUTF8}
}

// Path forms that servers may decode in more than two different ways.
const (
	formEncodedPercent = "encoded_percent"
	formNonUTF8        = "non_utf8"
)

// HostOfUpstream, used as Route.Host, sends the application the host from its upstream's URL.
const HostOfUpstream = "upstream"

// HealthPassive, used as Route.Health, disables health checks of an upstream until a request to it has
// failed.
const HealthPassive = "passive"

// Upstream is a backend server to which a route forwards requests.
type Upstream struct {
	// URL has the scheme http, https, h2c, tcp, ssh, postgres or mysql and only a host and port, or is
	// unix:/path.
	URL    string `json:"url" yaml:"url"`
	Region string `json:"region,omitempty" yaml:"region"`
	CA     string `json:"ca,omitempty" yaml:"ca"`                  // PEM, for https; default: the system's roots
	Weight int    `json:"weight,omitempty" yaml:"weight,positive"` // 1 (default) to 100
	// ServerName is the name expected in the upstream's certificate. The default is the URL's host.
	ServerName string `json:"server_name,omitempty" yaml:"server_name"`
	MinTLS     string `json:"min_tls,omitempty" yaml:"min_tls"` // 1.2 (default) or 1.3
	// Verify selects how the certificate is verified. "full", the default, checks its issuer and host name.
	// "ca" checks only that it was issued by CA.
	Verify string `json:"verify,omitempty" yaml:"verify"`
	// ClientCertificate holds a PEM certificate and its key, for applications that request one.
	ClientCertificate SecretRef `json:"client_certificate,omitzero" yaml:"client_certificate"`
	// HostKey authenticates an SSH server. See HostKeys.
	HostKey string `json:"host_key,omitempty" yaml:"host_key"`
	// Server is the name by which users select this SSH server in a fleet, or AnyServer.
	Server string `json:"server,omitempty" yaml:"server"`
	// Plaintext disables TLS for a postgres or mysql upstream.
	Plaintext bool `json:"plaintext,omitempty" yaml:"plaintext"`
}

// Answer is the fixed response of a route that has no application.
type Answer struct {
	Status      int    `json:"status" yaml:"status"`
	Text        string `json:"text,omitempty" yaml:"text"`
	ContentType string `json:"content_type,omitempty" yaml:"content_type"` // default text/plain
}

// CORS lists the origins whose scripts may call the route and read its responses.
type CORS struct {
	Origins []string `json:"origins,omitempty" yaml:"origins"`
}

// Audit configures how a route's decisions are recorded.
type Audit struct {
	// Durable specifies when the record must be on disk: before_answer (the default), before_forward or
	// after_answer.
	Durable   string `json:"durable,omitempty" yaml:"durable"`
	OnFailure string `json:"on_failure,omitempty" yaml:"on_failure"` // refuse (default) or serve
	// Content enables recording of command output and tool arguments, which only owners may read.
	Content bool `json:"content,omitempty" yaml:"content"`
	// Input enables recording the start of the input of commands that have no terminal. It requires Content.
	Input bool `json:"input,omitempty" yaml:"input"`
}

// Assertion configures what the application is told about the user.
type Assertion struct {
	// RecipientGroup is the assertion's audience. The default is the request's host.
	RecipientGroup string `json:"audience,omitempty" yaml:"audience"`
	// Headers lists additional headers that carry the assertion.
	Headers []string `json:"headers,omitempty" yaml:"headers"`
	// Groups selects which of the user's groups the application receives: matched, all or none. The default,
	// matched, includes the groups that the route's policies mention.
	Groups string `json:"groups,omitempty" yaml:"groups"`
	// ClaimHeaders maps a header name to the claim that it carries: subject, email, groups, name, user or
	// username.
	ClaimHeaders map[string]string `json:"claim_headers,omitempty" yaml:"claim_headers"`
	// BareGroups omits the identity provider's name from groups: the application gets admins for okta/admins.
	BareGroups bool `json:"bare_groups,omitempty" yaml:"bare_groups"`
}

// Called returns the application's display name: its title, or else its name.
func (r *Route) Called() string { return cmp.Or(r.Title, r.Name) }

// ForWhom returns a sentence that tells denied users whom the application is for, or "" if For is not set.
func (r *Route) ForWhom() string {
	if r.For == "" {
		return ""
	}
	return r.Called() + " is for " + strings.TrimRight(r.For, ". ") + "."
}

// ContactOf returns the contact that users should ask about a route.
func (c *Configuration) ContactOf(r *Route) string {
	if c.Settings == nil {
		return cmp.Or(r.Contact, "the owner of this application")
	}
	return cmp.Or(r.Contact, c.Settings.Contact, "the owner of this application")
}

// Ref returns the route's kind and name.
func (r *Route) Ref() Ref { return Ref{"Route", r.Name} }

func (r *Route) setSource(file string, line int) { r.file, r.line = file, line }

// DenyStale reports whether on_stale is deny, which is the default.
func (r *Route) DenyStale() bool { return r.OnStale != "allow" }

// BeforeForward reports whether the decision must be on disk before the application sees the request.
func (r *Route) BeforeForward() bool { return r.Audit.Durable == "before_forward" }

// AfterAnswer reports whether a response may be sent before its decision is on disk.
func (r *Route) AfterAnswer() bool { return r.Audit.Durable == "after_answer" }

// ServeUnrecorded reports whether the route keeps serving while the spool cannot accept records. The missing
// records are counted as a gap.
func (r *Route) ServeUnrecorded() bool { return r.Audit.OnFailure == "serve" }

// AnswersItself reports whether the route has a redirect or a fixed response instead of an application.
func (r *Route) AnswersItself() bool { return r.Redirect != "" || r.Answer != Answer{} }

// Permits reports whether a path form that is refused by default is allowed here.
func (r *Route) Permits(form string) bool { return slices.Contains(r.AllowPaths, form) }

// Trusts reports whether pages from origin may send requests to the route as if they were same-origin. The
// origin must be in the form that browsers send.
func (r *Route) Trusts(origin string) bool {
	return among(r.TrustedOrigins, origin) || r.Shares(origin)
}

// Shares reports whether scripts from origin may read the route's responses.
func (r *Route) Shares(origin string) bool { return among(r.CORS.Origins, origin) }

// Frames reports whether pages from origin may show the route's pages in a frame.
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

// Takes reports whether the route accepts users of an identity provider. A session from any other provider
// counts as anonymous. Services are always accepted, because they do not sign in and only policies decide
// their access.
func (r *Route) Takes(provider string) bool {
	return provider == identity.ServiceProvider || slices.Contains(r.IdentityProviders, provider)
}

// Selected reports whether a route selector matches the route. A selector is a comma-separated list of route
// names, name prefixes ending in *, and tag:key=value terms. An empty selector matches every route.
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
