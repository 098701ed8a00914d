package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

const temporaryYAML = `
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://example.okta.com", client_id: iapmesh}}
---
{kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h}
---
{kind: Route, name: app, hosts: [app.example.com], upstreams: [{url: "http://10.0.0.9"}], identity_providers: [okta],
 allow: [{groups: [temporary/root]}]}
`

// compileAndReview parses, compiles and reviews a file, as apply does.
func compileAndReview(yaml string) (c *resource.Configuration, warnings []string, err error) {
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		return nil, nil, err
	}
	if c, err = resource.Compile(docs, nil); err != nil {
		return nil, nil, err
	}
	warnings, err = c.Review(docs, func(resource.Ref) bool { return true }, nil)
	return c, warnings, err
}

func TestOpensListsAccessGrantedByTemporaryGroup(t *testing.T) {
	t.Parallel()
	const (
		root = "groups: [temporary/root]"
		web  = `upstreams: [{url: "https://10.0.0.1"}], `
		pg   = `upstreams: [{url: "postgres://10.0.0.1:5432"}], postgres: {accounts: {owner: a, reader: b, report: c}}, `
		rbac = "The verbs and namespaces that the cluster's RBAC grants to iapmesh:temporary/root"
	)

	for _, c := range []struct{ route, cedar, want string }{
		{web + "allow: [{groups: [okta/eng]}]", "", ""},
		{web + "allow: [{groups: [okta/eng], methods: read}, {" + root + "}]", "", "All methods and paths"},
		{web + "allow: [{" + root + ", methods: POST, paths: [/a/, /b/, /c/, /d/, /e/, /f/, /g/]}]", "",
			"Some requests (with method POST; at path /a or /b or /c or /d or /e or /f or /g)"},
		{pg + "allow: [{" + root + "}]", "", "PostgreSQL as owner or reader or report"},
		{pg + "allow: [{" + root + `, accounts: ["re*"]}]`, "", "PostgreSQL as reader or report"},
		{`upstreams: [{url: "ssh://10.0.0.1:22", ` + serverKey + `}], ssh: {accounts: [deploy, root]}, allow: [{` +
			root + ", accounts: root}]", "", "SSH as root"},
		{web + "mcp: {}, allow: [{" + root + "}]", "", "All tools"},
		{web + "mcp: {}, allow: [{" + root + ", tools: [a, b, c, d, e, f, drop]}]", "", "The tools a, b, c, d, e, f, drop"},
		{web + "kubernetes: {}, assertion: {groups: all}, allow: [{groups: [okta/eng]}]", "", rbac},
		{web + "allow: [{groups: [okta/eng]}]", `@id("x") forbid (principal, action, resource == Route::"x") ` +
			`unless { principal in Group::"temporary/root" };`, "Changes a deny rule for all methods and paths"},
	} {
		yaml := temporaryYAML + "---\n{kind: Route, name: x, hosts: [x.example.com], identity_providers: [okta], " + c.route + "}"
		if c.cedar != "" {
			yaml += "\n---\n{kind: Policy, name: p, cedar: '" + c.cedar + "'}"
		}

		config, _, err := compileAndReview(yaml)
		if config == nil {
			t.Fatalf("compile the route %s: %v", c.route, err)
		}

		var got []string
		for _, opened := range config.Opens("root")[1:] { // skip the route app from temporaryYAML
			got = append(got, opened.Rights...)
		}
		if strings.Join(got, "; ") != c.want {
			t.Errorf("%s: rights from Opens = %q, want %q", c.route, got, c.want)
		}
	}
}

func TestInvalidTemporaryGroupIsRejected(t *testing.T) {
	t.Parallel()
	const approvers, permanent = "approvers: [okta/leads]", "could extend their own access"
	for _, tc := range [][3]string{
		{"", "", ""},
		{approvers, "self_approval: true, webhook: {secret: chat, format: teams}", ""},
		{"[okta/eng]", "[temporary/root]", permanent},
		{"[okta/leads]", "[temporary/root]", permanent},
		{"sign_in_host:", "console: {hosts: [c.example.com], viewers: [temporary/root]}, sign_in_host:", permanent},
		{"[okta/eng]", "[service/ci]", "only users"},
		{"[okta/eng]", "[eng]", "PROVIDER/GROUP"},
		{"[okta/eng]", "[]", "requesters"},
		{"[okta/leads]", "[okat/leads]", `no IdentityProvider "okat"`},
		{approvers, "description: none", "list at least one group"},
		{approvers, "self_approval: true", "webhook: is required"},
		{approvers, approvers + ", webhook: {format: teams}", "webhook.secret"},
		{approvers, approvers + ", webhook: {secret: chat, format: irc}", "webhook.format"},
		{"max: 4h", "max: 4h, approvals: 2", ""},
		{"max: 4h", "max: 4h, approvals: 3", "approvals: must be 1 or 2"},
		{"max: 4h", "max: 4h, approvals: 2, self_approval: true, webhook: {secret: chat}", "approvals: has no effect"},
		{"max: 4h", "max: 4h, approver_mfa: 10m", ""},
		{"max: 4h", "max: 4h, approver_mfa: 59s", "approver_mfa: must be between"},
		{"max: 4h", "max: 4h, approver_mfa: 25h", "approver_mfa: must be between"},
		{"max: 4h", "max: 4h, approver_mfa: 10m, self_approval: true, webhook: {secret: chat}", "has no effect"},
		{"max: 4h", "max: 8d", "max:"},
		{", max: 4h", "", "max:"},
		{"[temporary/root]", "[temporary/roto]", `no TemporaryGroup "roto"`},
		{"groups: [temporary/root]", "users: [temporary/root]", `no IdentityProvider "temporary"`},
		{"---", "---\n{kind: IdentityProvider, name: temporary, oidc: {issuer: \"https://t.example.com\", client_id: x}}\n---",
			"could put users into this group"},
	} {
		_, warnings, err := compileAndReview(strings.Replace(temporaryYAML, tc[0], tc[1], 1))
		if tc[2] == "" && (err != nil || len(warnings) > 0) || tc[2] != "" && (err == nil || !strings.Contains(err.Error(), tc[2])) {
			t.Errorf("%s: got error %v and warnings %q, want the error %q (empty means neither)", tc[1], err, warnings, tc[2])
		}
	}
}

func TestApplyWarnsIfApproversCannotSatisfyApproverMFA(t *testing.T) {
	t.Parallel()
	yaml := strings.Replace(temporaryYAML, "[okta/leads]", "[okta/leads, github/acme]", 1) +
		"---\n{kind: IdentityProvider, name: github, preset: github, oidc: {client_id: c, client_secret: {secret: s}}}"
	if _, warnings, err := compileAndReview(yaml); err != nil || len(warnings) > 0 {
		t.Errorf("without approver_mfa: got error %v and warnings %q, want neither", err, warnings)
	}

	_, warnings, err := compileAndReview(strings.Replace(yaml, "max: 4h", "max: 4h, approver_mfa: 10m", 1))
	if err != nil || len(warnings) != 1 || !strings.Contains(warnings[0], "nobody in github/acme can approve") {
		t.Errorf("with approver_mfa: got error %v and warnings %q, want one warning that github/acme cannot approve",
			err, warnings)
	}
}

// Release 0.2 allows an identity provider named "temporary", so such a configuration must stay valid.
func TestIdentityProviderNamedTemporaryRemainsValid(t *testing.T) {
	t.Parallel()
	documents := strings.Split(strings.ReplaceAll(temporaryYAML, "okta", "temporary"), "---")
	if _, warnings, err := compileAndReview(documents[0] + "---" + documents[1] + "---" + documents[3]); err != nil || len(warnings) > 0 {
		t.Errorf("got error %v and warnings %q, want neither", err, warnings)
	}
}

func TestProvidersAndServicesCannotClaimTemporaryGroup(t *testing.T) {
	t.Parallel()
	c, _, err := compileAndReview(temporaryYAML + "---\n{kind: Service, name: ci, groups: [root]}")
	if err != nil {
		t.Fatal(err)
	}

	if (identity.Identity{Subject: "okta/ana", Groups: []string{"temporary/root"}}).Validate() == nil {
		t.Error("Validate accepted a provider's identity with the group temporary/root, want an error")
	}

	service := identity.Service("ci", []string{"temporary/root"})
	if len(c.Policy.Matched("app", service.Groups)) > 0 || c.MayAsk(&service, "root") {
		t.Errorf("a service with the groups %q matches or may request the temporary group, want neither", service.Groups)
	}

	// The session of a user with many groups keeps only the groups that the policy names.
	if !c.Policy.Names("okta/eng") || !c.Policy.Names("okta/leads") {
		t.Error("the policy does not name okta/eng and okta/leads, so sessions could drop the requesters' or approvers' group")
	}
}
