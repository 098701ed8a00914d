// Package setup creates a single-node mesh from a few answers. [Interview] completes and checks a [Plan], and
// [Create] executes it with the same calls as the init, set secret and apply commands. For an additional
// node, the plan is a [Joining], and [WriteJoin] writes its files.
//
// Only [Interview.Open] overwrites a file. A run that fails or is killed leaves nothing behind that blocks
// the next run. The package does not start the node, and leaves flags and terminal handling to the command.
package setup

import (
	"cmp"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
)

// Special answer values, and the defaults of the Linux package.
const (
	OtherProvider = "oidc" // Plan.Provider value for a provider without a preset
	ACME          = "acme" // Plan.CertFile value that makes the mesh obtain certificates

	Everyone = string(shorthand.Everyone) // Plan.Allow value that admits anyone who can sign in

	DefaultConfigDir   = "/etc/iapmesh"
	DefaultDataDir     = "/var/lib/iapmesh"
	DefaultListenProxy = "0.0.0.0:443"
)

// Plan specifies what to set up. Interview prompts for any empty fields in the first group.
type Plan struct {
	Provider     string // a preset, or OtherProvider
	Issuer       string
	Host         string // the application's host name
	SignInHost   string
	ClientID     string
	ClientSecret string
	Upstream     string
	Allow        string // see shorthand.ParseGrantees
	CertFile     string // a path, or ACME
	KeyFile      string

	ProviderCA    string // PEM-encoded
	ACMEEmail     string
	ACMEDirectory string // if empty, Let's Encrypt
	Name, Region  string // the node's name and region
	TrustDomain   string // if empty, "mesh." followed by the application's domain
	ListenProxy   string
	ListenHTTP    string // set by the interview; disabled if empty
	ListenMesh    string
	ListenOps     string // disabled if empty
	ConfigDir     string // an absolute path
	DataDir       string // an absolute path
	Profile       string // path of the administrator's new profile

	// StoreCertificate stores CertFile and KeyFile in the mesh instead of copying them. The interview sets it
	// for a certificate that is given at the prompt.
	StoreCertificate bool

	Console Console
	Details Details
}

// Details holds settings that have no prompt. They are imported from the configuration of another proxy.
type Details struct {
	Scopes          []string
	GroupsClaim     string
	EmailClaim      string
	UsernameClaim   string
	AskUserInfo     bool // always query userinfo, which may report an unverified address
	ExactGroups     bool // do not split a groups string at commas
	SessionMax      time.Duration
	SessionRecheck  time.Duration
	Access          *Access  // who can access the application, unless Plan.Allow is set
	Public          []string // Cedar conditions for requests that need no sign-in
	Paths           []Path
	ClaimHeaders    map[string]string
	HostOfUpstream  bool
	UpstreamTimeout time.Duration
}

// Path is a path prefix with its own upstream. If Upstream is empty, the path responds with 404.
type Path struct{ Prefix, Upstream string }

// Access specifies who can access the application: users who match any of its fields.
type Access struct {
	Everyone bool
	Emails   []string
	Domains  []string
	Groups   []string // PROVIDER/NAME
	Users    []string // PROVIDER/SUBJECT
	When     string   // a Cedar condition on the user
}

// parseAllow reads a list such as "example.com, ana@example.org, group:staff" for a mesh with one provider.
func parseAllow(text, provider string) (*Access, error) {
	// setup has always read okta/ana@example.com as an email address. Reading it as a group, as the console
	// always has, could admit more people.
	parse := shorthand.ParseGrantees
	if strings.Contains(text, "@") && !strings.HasPrefix(text, "user:") {
		parse = shorthand.ParseList
	}

	grantees, err := parse(text, []string{provider})
	if err != nil {
		return nil, err
	}

	a := &Access{}
	for _, g := range grantees {
		qualified := g.Kind == shorthand.Group || g.Kind == shorthand.Account
		switch {
		case qualified && !strings.HasPrefix(g.Name, provider+"/"):
			return nil, fault.New(fault.Invalid, "%.80q: the identity provider is named %s: if the slash is part "+
				"of a group's name, write group:NAME", g, provider)
		case strings.Contains(g.Name, ","): // repeated --allow flags are joined with commas
			return nil, fault.New(fault.Invalid, "%.80q: a list can contain only domains, email addresses and "+
				"group:NAME: if the comma is part of a name, add the name to mesh.yaml later", g)
		}

		switch g.Kind {
		case shorthand.Everyone:
			a.Everyone = true
		case shorthand.Domain:
			a.Domains = append(a.Domains, g.Name)
		case shorthand.Email:
			a.Emails = append(a.Emails, g.Name)
		case shorthand.Group:
			a.Groups = append(a.Groups, g.Name)
		case shorthand.Account:
			a.Users = append(a.Users, g.Name)
		}
	}
	return a, nil
}

func (p *Plan) access() (*Access, error) {
	if p.Allow == "" && p.Details.Access != nil {
		return p.Details.Access, nil
	}
	return parseAllow(p.Allow, p.ProviderName())
}

// ProviderName returns the name of the IdentityProvider, which is also the prefix of its group IDs.
func (p *Plan) ProviderName() string {
	if p.Provider == OtherProvider || p.Provider == "" {
		return "sso"
	}
	return p.Provider
}

func (p *Plan) secretName() string { return p.ProviderName() + "-client" }

// NodeFile returns the path of node.yaml.
func (p *Plan) NodeFile() string { return filepath.Join(p.ConfigDir, "node.yaml") }

// MeshFile returns the path of mesh.yaml.
func (p *Plan) MeshFile() string { return filepath.Join(p.ConfigDir, "mesh.yaml") }

// Certificate returns the paths from which the node reads its certificate and key.
func (p *Plan) Certificate() (cert, key string) {
	return filepath.Join(p.ConfigDir, "tls.crt"), filepath.Join(p.ConfigDir, "tls.key")
}

// URL returns the application's URL for users.
func (p *Plan) URL() string { return "https://" + p.withPort(p.Host) + "/" }

func (p *Plan) port() string {
	_, port, _ := net.SplitHostPort(p.ListenProxy)
	return cmp.Or(port, "443")
}

func (p *Plan) withPort(host string) string {
	return strings.TrimSuffix(net.JoinHostPort(host, p.port()), ":443")
}

// domain returns the application's parent domain: example.com for both app.example.com and example.com.
func (p *Plan) domain() string {
	if _, parent, _ := strings.Cut(p.Host, "."); !isPublicSuffix(parent) {
		return parent
	}
	return p.Host
}

func (p *Plan) trustDomain() string { return cmp.Or(p.TrustDomain, "mesh."+p.domain()) }

// hasRoot reports whether the plan needs a route for the root path. It does not if Upstream is empty and
// another path has an upstream.
func (p *Plan) hasRoot() bool {
	return p.Upstream != "" ||
		!slices.ContainsFunc(p.Details.Paths, func(path Path) bool { return path.Upstream != "" })
}
