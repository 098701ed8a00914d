package setup

import (
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	docsURL   = "https://github.com/iapmesh/iapmesh/blob/main/docs/"
	reference = docsURL + "configuration.md"
)

// text builds a YAML file line by line. A YAML encoder is not used, because the files contain comments.
type text struct{ strings.Builder }

// line adds a line. Its values must have been escaped with quote or list.
func (t *text) line(format string, values ...any) { fmt.Fprintf(t, format+"\n", values...) }

// field adds a "key: value" line, unless the value is empty.
func (t *text) field(key, value string) {
	if value != "" {
		t.line("%s: %s", key, quote(value))
	}
}

func (t *text) block(key, value string) {
	t.line("%s: |", key)
	indent := strings.Repeat(" ", len(key)-len(strings.TrimLeft(key, " "))+2)
	for line := range strings.Lines(value) {
		t.line("%s%s", indent, strings.TrimRight(line, "\r\n"))
	}
}

var (
	plainWord   = lazy.MustCompile(`^[A-Za-z/][A-Za-z0-9/@._-]*$`)
	specialWord = lazy.MustCompile(`^(?i:true|false|null|yes|no|on|off|y|n)$`)
)

// quote quotes value if necessary, so that YAML reads it as exactly this string.
func quote(value string) string {
	if plainWord.MatchString(value) && !specialWord.MatchString(value) {
		return value
	}
	return strconv.Quote(value)
}

func list(values []string) string {
	quoted := make([]string, len(values))
	for i, v := range values {
		quoted[i] = quote(v)
	}
	return "[" + strings.Join(quoted, ", ") + "]"
}

// NodeYAML returns the contents of node.yaml.
func (p *Plan) NodeYAML() string {
	var t text
	p.writeIdentity(&t)
	t.line("roles: [control, proxy, aggregator]  # keeps the configuration, serves users, stores the audit log")
	if p.DataDir != DefaultDataDir {
		t.field("data_dir", p.DataDir)
	}

	t.line("listen:")
	t.line("  proxy: %s  # HTTPS for users", quote(p.ListenProxy))
	p.writeListenHTTP(&t)
	p.Console.writeListener(&t)
	t.line("  mesh: %s  # for administrators and other nodes", quote(p.ListenMesh))
	if p.ListenOps != "" {
		t.line("  ops: %s  # /readyz and /metrics", quote(p.ListenOps))
	}

	t.line("advertise:")
	t.line("  proxy: %s  # where users reach this node", quote(net.JoinHostPort(p.Host, p.port())))
	p.writeCertificates(&t, p.CopiesCertificate())
	return t.String()
}

func (p *Plan) writeIdentity(t *text) {
	t.line("# This node. Restart it after a change. All fields: %s", reference)
	t.line("name: %s  # name and region cannot change later", quote(p.Name))
	t.field("region", p.Region)
}

func (p *Plan) writeCertificates(t *text, forUsers bool) {
	if !forUsers && !p.Console.Enabled {
		return
	}

	t.line("tls:")
	t.line("  certificates:  # to renew, replace both files: no restart is needed")
	entry := func(cert, key string) { t.line("    - {cert_file: %s, key_file: %s}", quote(cert), quote(key)) }
	if forUsers {
		entry(p.Certificate())
	}
	if p.Console.Enabled {
		entry(p.ConsoleCertificate())
	}
}

// MeshYAML returns the contents of mesh.yaml.
func (p *Plan) MeshYAML() (string, error) {
	access, err := p.access()
	if err != nil {
		return "", err
	}

	var t text
	t.line("# The configuration of the mesh. All fields: %s", reference)
	t.line("# Changes take effect only after: iapmesh apply -f mesh.yaml")
	p.writeSettings(&t)
	if err := p.Console.writeSettings(&t, p.ProviderName()); err != nil {
		return "", err
	}
	p.writeProvider(&t)

	paths := p.Details.Paths
	if p.hasRoot() {
		paths = append([]Path{{Upstream: p.Upstream}}, paths...)
	}
	var routes []string
	for i, path := range paths {
		name := "app"
		if i > 0 {
			name += "-" + strconv.Itoa(i+1)
		}
		routes = append(routes, name)
		p.writeRoute(&t, name, path, access)
	}

	p.writePolicy(&t, routes, access)
	return t.String(), nil
}

func (p *Plan) writeSettings(t *text) {
	t.line("kind: Settings\nname: mesh")
	t.field("issuer", "https://"+p.withPort(p.SignInHost))
	t.line("sign_in_host: %s  # users sign in here, for all applications", quote(p.SignInHost))

	d := &p.Details
	if d.SessionMax != 0 || d.SessionRecheck != 0 {
		t.line("session:")
	}
	if d.SessionMax != 0 {
		t.line("  max: %s", d.SessionMax)
	}
	if d.SessionRecheck != 0 {
		t.line("  recheck: %s  # how often the identity provider is asked again", d.SessionRecheck)
		t.line("  offline: 0s  # sessions end if it does not answer")
	}

	switch {
	case p.StoreCertificate:
		t.line("certificates: [{secret: %s}]  # to renew: %s", CertificateSecret, RenewCommand)
	case p.CertFile != ACME:
	case p.ACMEEmail+p.ACMEDirectory == "":
		t.line("acme: {}  # the mesh obtains and renews certificates from Let's Encrypt")
	default:
		t.line("acme:  # the mesh obtains and renews certificates")
		t.field("  email", p.ACMEEmail)
		t.field("  directory_url", p.ACMEDirectory)
	}
}

func (p *Plan) writeProvider(t *text) {
	t.line("---\nkind: IdentityProvider")
	t.field("name", p.ProviderName())
	if p.Provider != OtherProvider {
		t.field("preset", p.Provider)
	}

	t.line("oidc:")
	t.field("  issuer", p.Issuer)
	t.field("  client_id", p.ClientID)
	t.line("  client_secret: {secret: %s}  # to change it: iapmesh set secret %[1]s --file FILE",
		quote(p.secretName()))
	if len(p.Details.Scopes) > 0 {
		t.line("  scopes: %s", list(p.Details.Scopes))
	}

	t.field("  email_claim", p.Details.EmailClaim)
	if p.Details.AskUserInfo {
		t.line("  always_ask_userinfo: true  # it may say that an e-mail address is not verified")
	}
	t.field("  groups_claim", p.Details.GroupsClaim)
	if p.Details.ExactGroups {
		t.line(`  groups_separator: "\x1f"  # each group counts as it is sent: a comma separates none`)
	}
	if p.ProviderCA != "" {
		t.block("  ca", p.ProviderCA)
	}

	if claim := p.Details.UsernameClaim; claim != "" {
		t.line("username: {claim: %s}  # only administrators should be able to edit it", quote(claim))
	}
}

func (p *Plan) writeRoute(t *text, name string, path Path, access *Access) {
	d := &p.Details
	t.line("---\nkind: Route\nname: %s", name)
	t.line("hosts: [%s]", quote(p.Host))
	t.field("path", path.Prefix)

	if path.Prefix != "" && path.Upstream == "" {
		t.line("answer: {status: 404}  # its upstream was not carried over")
	} else {
		region := ""
		if p.Region != "" { // pin the region: the address was checked here, and may be a different host elsewhere
			region = ", region: " + quote(p.Region)
		}
		t.line("upstreams: [{url: %s%s}]  # your application", quote(path.Upstream), region)
		p.writeForwarding(t)
	}

	t.line("identity_providers: [%s]", quote(p.ProviderName()))
	if access.When != "" {
		t.line("# The Policy below controls who can access the application.")
		return
	}
	if len(d.Public) > 0 {
		t.line("# The Policy below also allows some requests without a sign-in.")
	}

	t.line("allow:  # who can access the application; everyone else is denied")
	if access.Everyone {
		t.line("  - {authenticated: true}  # everybody who can sign in")
	}
	if len(access.Domains) > 0 {
		t.line("  - {domains: %s}", list(access.Domains))
	}
	for emails := range slices.Chunk(access.Emails, 500) { // a rule item is limited to 64 KiB
		t.line("  - {emails: %s}", list(emails))
	}
	if len(access.Groups) > 0 {
		t.line("  - {groups: %s}", list(access.Groups))
	}
	if len(access.Users) > 0 {
		t.line("  - {users: %s}", list(access.Users))
	}
}

func (p *Plan) writeForwarding(t *text) {
	d := &p.Details
	if d.HostOfUpstream {
		t.line("host: upstream")
	}
	if d.UpstreamTimeout != 0 {
		t.line("timeout: %s", d.UpstreamTimeout)
	}
	if len(d.ClaimHeaders) > 0 {
		t.line("assertion:  # what the application learns about the user\n  groups: all")
		t.line("  bare_groups: true  # eng instead of %s/eng\n  claim_headers:", p.ProviderName())
	}
	for _, header := range slices.Sorted(maps.Keys(d.ClaimHeaders)) {
		t.field("    "+header, d.ClaimHeaders[header])
	}
}

func (p *Plan) writePolicy(t *text, routes []string, access *Access) {
	var cedar text
	for _, route := range routes {
		if access.When != "" {
			cedar.line("@id(\"%s-users\")\npermit (principal is User, action, resource == Route::%[1]q)", route)
			cedar.line("when { %s };", access.When)
		}
		for i, when := range p.Details.Public {
			cedar.line("@id(\"%s-public-%d\")\npermit (principal, action, resource == Route::%[1]q)", route, i+1)
			cedar.line("when { %s };", when)
		}
	}
	if cedar.Len() > 0 {
		t.line("---\nkind: Policy\nname: app")
		t.block("cedar", cedar.String())
	}
}

func (p *Plan) nodeConfig() (node.Config, error) { return readNode("node.yaml", p.NodeYAML()) }

// Compile compiles mesh.yaml in the same way as apply, and returns the warnings that do not require a running
// mesh.
func (p *Plan) Compile() (c *resource.Configuration, warnings []string, err error) {
	docs, err := p.documents()
	if err == nil {
		c, err = resource.Compile(docs, nil)
	}
	if err == nil {
		warnings, err = c.Review(docs, func(resource.Ref) bool { return true }, nil)
	}
	if err == nil {
		return c, warnings, nil
	}

	var texts []string // Omit locations, which mean nothing to the user because the file does not exist yet.
	for _, problem := range fault.List(err) {
		texts = append(texts, diag.WithoutLocation(problem))
	}
	return nil, nil, fault.New(fault.Invalid, "%s", strings.Join(texts, "\n"))
}

func (p *Plan) documents() ([]resource.Document, error) {
	mesh, err := p.MeshYAML()
	if err != nil {
		return nil, err
	}
	return resource.Parse("mesh.yaml", []byte(mesh))
}
