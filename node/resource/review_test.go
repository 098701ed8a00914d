package resource_test

import (
	"crypto/x509"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestReviewReturnsErrorsOnlyForChangedResources(t *testing.T) {
	t.Parallel()
	const head = "kind: IdentityProvider\nname: okta\noidc: {issuer: https://example.okta.com, client_id: c}\n" +
		"---\nkind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\n"
	forbid := func(when string) string {
		return "---\nkind: Policy\nname: p\ncedar: |\n  @id(\"p\") forbid (principal is User, action, resource) " +
			"when { " + when + " };\n"
	}
	known := []identity.Identity{{Subject: "okta/1", Email: "zoe@example.com",
		Groups: []string{"okta/eng", "okta/odd ", "okta/inte\u0301rim"}}}
	const upstream = "---\nkind: Route\nname: u\nhosts: [u.example.com]\nupstreams: "
	const settings = "---\nkind: Settings\nname: mesh\nissuer: https://a.example.com\n" +
		"sign_in_host: a.example.com\n"
	const service = "---\nkind: Service\nname: ci\ntokens: [{issuer: 'https://ci.example.com', claims: "

	for _, c := range []struct {
		text, says string
		refused    bool
	}{
		{`deny: [{groups: [okta/eng, "okta/R&D team"]}, {emails: ["O'Neil+x@Example.com"]}]`, "", false},
		{`allow: [{groups: [okta/eng]}]`, "the route has no identity_providers", false},
		{`allow: [{domains: [example.com]}]`, "the route has no identity_providers", false},
		{`allow: [{services: [ci]}]` + "\n" + service + "{sub: a}}]\n" + settings, "", false},
		{`allow: [{services: [ci]}]` + "\n" + service + `{sub: a}}]`, "add Settings", true},
		{"allow: [{groups: [okta/eng]}]\nidentity_providers: [okta]\n" + settings, "", false},
		{"allow: [{groups: [okta/eng]}]\nidentity_providers: [other]\n" + settings +
			"---\nkind: IdentityProvider\nname: other\noidc: {issuer: https://other.example.com, client_id: c}",
			"okta is not among the route's identity_providers", false},
		{`deny: [{groups: [okta/zoe@example.com]}]`, "use emails: [zoe@example.com]", true},
		{`deny: [{groups: [okta/team@example.com]}]`, "", false},
		{upstream + `[{url: "http://10.0.0.5:80800"}]`, "upstreams[0].url: the port must be", false},
		{upstream + `[{url: "http://10.0.0.5:65535"}]`, "", false},
		{`deny: [{groups: [okta/Eng]}]`, `did you mean "okta/eng"`, true},
		{"deny: [{groups: [okta/int\u00e9rim]}]", "", false},
		{forbid("principal in Group::\"okta/int\u00e9rim\""), "no known user has it", false},
		{`deny: [{groups: [okat/eng]}]`, `did you mean "okta"`, true},
		{`deny: [{groups: [“okta/eng”]}]`, `write "okta/eng"`, true},
		{`deny: [{users: ["okta/1 "]}]`, `write "okta/1"`, true},
		{"deny: [{emails: [\"ana@example.com\u00a0\"]}]", `write "ana@example.com"`, true},
		{`deny: [{emails: ["ana@example.com;"]}]`, `write "ana@example.com"`, true},
		{`deny: [{emails: ["*@example.com"]}]`, `domains: [example.com]`, true},
		{forbid(`principal in Group::"okta/eng "`), `write "okta/eng"`, true},
		{forbid(`principal has email && principal.email == "Ana@example.com"`), `write "ana@example.com"`, true},
		{forbid(`principal has email && principal.email like "*@Example.com"`), `write "*@example.com"`, true},
		{forbid(`principal has email && principal.email like "*@example.com"`), "", false},
		{forbid(`principal has email && principal.email like "*@example.com;"`), `write "*@example.com"`, true},
		{forbid(`principal has domain && principal.domain like "*@example.com"`), "a domain cannot contain @", true},
		{`deny: [{groups: ["okta/odd "]}]`, "", false}, // a known user really is in this group
		{`deny: [{groups: [okta/ops]}, {groups: [okta/Ops]}]`, `the configuration also has "okta/ops"`, false},
		{settings + `console: {hosts: [c.example.com], owners: ["okta/eng\u200b"]}`, "console.owners", true},
		{settings + `console: {hosts: [c.example.com], operators: ["okta/ eng"]}`, `write "okta/eng"`, true},
		{settings + `console: {hosts: [c.example.com], viewers: [okta/Eng]}`, `did you mean "okta/eng"`, false},
		{service + `{sub: "repo:a/b"}}]`, "", false},
		{service + "{sub: a}}]\naccept: [any-branch]", `unknown code "any-branch": expected any_branch`, true},
		{`tags: {accept: open-provider}`, `tags.accept: unknown code "open-provider"`, true},
		{`tags: {accept: json}`, "", false},
		{service + `{sub: “main”}}]`, `tokens[0].claims.sub: value "“main”"`, true},
		{`tags: {ca: "a\n-----BEGIN EC PRIVATE KEY-----\nSECRET"}`, "ca contains a private key", true},
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(head+c.text))
		if err != nil {
			t.Fatal(c.text, err)
		}
		config, err := resource.Compile(docs, nil)
		if err != nil {
			t.Fatal(c.text, err)
		}

		for _, changed := range []bool{true, false} {
			warnings, err := config.Review(docs, func(resource.Ref) bool { return changed }, known)
			said := fmt.Sprint(warnings, err)
			if (err != nil) != (changed && c.refused) || !strings.Contains(said, c.says) ||
				c.says == "" && len(warnings) > 0 || strings.Contains(said, "SECRET") {
				t.Errorf("%s (changed: %v): Review = %s, want the text %q without the secret, and an error only for a changed, invalid resource",
					c.text, changed, said, c.says)
			}
		}
	}
}

// Go reads the first certificate of such a PEM bundle, and skips the second without an error.
func TestUnreadableCertificateInCABundleIsReported(t *testing.T) {
	t.Parallel()
	cert := certtest.SelfSigned(&x509.Certificate{}).PEM

	for _, text := range []string{
		"kind: Route\nname: r\nhosts: [r.example.com]\nupstreams: [{url: 'https://a', ca: %q}]",
		"kind: IdentityProvider\nname: okta\noidc: {issuer: 'https://a', client_id: c, ca: %q}",
		"kind: Service\nname: ci\ntokens: [{issuer: 'https://a', claims: {sub: a}, ca: %q}]",
	} {
		for ca, says := range map[string]string{
			"# root\n" + cert + cert: "<nil>",
			"\uFEFF" + cert:          "<nil>",
			cert + "\uFEFF" + cert:   "<nil>",
			"MIIKAQIBAzCC":           "such as PFX",
			"\uFEFF":                 "no PEM certificate found",
			cert + cert[:100]:        "certificate 2 cannot be read: it is incomplete",
		} {
			docs, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, text, ca))
			if err == nil {
				var config *resource.Configuration
				if config, err = resource.Compile(docs, nil); err != nil {
					t.Fatal(err)
				}
				_, err = config.Review(docs, func(resource.Ref) bool { return true }, nil)
			}
			if !strings.Contains(fmt.Sprint(err), says) {
				t.Errorf("document %.25q: got error %v, want %q", text, err, says)
			}
		}
	}
}

// Nodes of release 0.8 decode the stored text strictly.
func TestJoinedCAsAreStoredAsWellFormedPEM(t *testing.T) {
	t.Parallel()
	cert := certtest.New("CA", 0, certtest.Day).PEM
	other := certtest.New("Other CA", 0, certtest.Day).PEM
	joined := "\uFEFF" + strings.TrimSpace(cert) + "\uFEFF" + other

	for _, text := range []string{
		"kind: Route\nname: r\nhosts: [r.example.com]\nupstreams: [{url: 'https://a', ca: %q}]",
		"kind: IdentityProvider\nname: okta\noidc: {issuer: 'https://a', client_id: c, ca: %q}",
		"kind: IdentityProvider\nname: okta\nsaml: {metadata_url: 'https://a', ca: %q}",
		"kind: Service\nname: ci\ntokens: [{issuer: 'https://a', claims: {sub: a}, ca: %q}]",
		"kind: DeviceAuthority\nname: laptops\nca: %q",
		"kind: Settings\nname: mesh\nissuer: https://a.example.com\nsign_in_host: a.example.com\nacme: {email: a@example.com, ca: %q}",
	} {
		want := must.Get(resource.Parse("mesh.yaml", fmt.Appendf(nil, text, cert+other)))[0]
		if got := must.Get(resource.Parse("mesh.yaml", fmt.Appendf(nil, text, joined)))[0]; got.Hash != want.Hash {
			t.Errorf("Parse = %s, want %s", got.JSON, want.JSON)
		}

		sent := []byte(strings.Replace(string(want.JSON), `-----\n-----BEGIN`, `----------BEGIN`, 1))
		if got := must.Get(resource.FromRequest(want.Ref(), sent, "")); got.Hash != want.Hash {
			t.Errorf("FromRequest = %s, want %s", got.JSON, want.JSON)
		}
		if got := must.Get(resource.FromJSON(want.Ref(), sent, "")); string(got.JSON) != string(sent) {
			t.Errorf("FromJSON = %s, want the stored text unchanged", got.JSON)
		}
	}
}

// A weight of 0 is omitted from the stored route, so a change that only adds it would count as no change.
func TestWeightZeroIsRefused(t *testing.T) {
	t.Parallel()
	_, err := resource.Parse("mesh.yaml",
		[]byte("kind: Route\nname: r\nhosts: [r.example.com]\nupstreams: [{url: 'http://a', weight: 0}]\n"))
	if err == nil || !strings.Contains(err.Error(), "weight: must be at least 1") {
		t.Errorf("Parse: got error %v, want \"weight: must be at least 1\"", err)
	}
}

// texts converts the findings of a review to their texts.
func texts(findings finding.List, err error) ([]string, error) { return finding.Texts(findings), err }
