package deploy_test

import (
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

var (
	guideReplacement = regexp.MustCompile("(?m)^\\| `(\\S+)` \\| `(\\S+)` \\|$")
	guideRedirectURI = regexp.MustCompile("redirect URI `(\\S+)`")
	guideVisitURL    = regexp.MustCompile("Visit `(\\S+)`")
	tutorialPort     = regexp.MustCompile(`\b284\d\d\b`)
	guideBlock       = regexp.MustCompile("(?s)```(sh|yaml)\n(.*?)```\n")
)

const (
	guideIssuer   = "https://127.0.0.1:9443"
	guideSecret   = "the client secret"
	guidePassword = "ana's password"
)

// TestRoutesGuideWorksOnTutorialMesh follows docs/routes.md on the tutorial's mesh, which starts without Settings
// or an identity provider, and then signs in to the application.
func TestRoutesGuideWorksOnTutorialMesh(t *testing.T) {
	t.Parallel()
	page := routesGuideForTutorial()
	m := newModule(t, terraformHost(t))
	m.terraform("apply")
	m.printLogsOnFailure("eu-west-1", "us-east-1", "ap-south-1")

	redirectURI := guideRedirectURI.FindStringSubmatch(page)[1]
	var registered []string
	for _, port := range tutorialPort.FindAllString(page, -1) {
		registered = append(registered, tutorialPort.ReplaceAllString(redirectURI, port))
	}
	authority := startGuideProvider(t, m.host, registered)
	page = strings.ReplaceAll(page, "issuer: https://sso.example.com",
		fmt.Sprintf("issuer: %s\n  ca: %q", guideIssuer, authority.CertPEM()))
	harness.WriteFile(t, filepath.Join(m.Dir, "sso-client.txt"), guideSecret)

	application := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "the tracker")
	})}
	listener := must.Get(m.host.Listen(8080))
	go func() { _ = application.Serve(listener) }() // Serve returns when the cleanup closes the server
	t.Cleanup(func() { application.Close() })

	steps, _, _ := strings.Cut(page, "## Verify")
	before, rest, _ := strings.Cut(steps, "\n## 4. ") // the tutorial's nodes already have certificates
	_, after, _ := strings.Cut(rest, "\n## 5. ")
	m.followsGuide(before + after)

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority.CertPEM())
	roots.AppendCertsFromPEM(must.Get(os.ReadFile(filepath.Join(m.data, "eu-west-1.tls.crt"))))
	browser := dev.NewBrowser(dev.Config{CA: roots, Dial: m.host.Dial})
	defer browser.Client.CloseIdleConnections()

	res, err := browser.SignIn(t.Context(), guideVisitURL.FindStringSubmatch(page)[1], "ana@example.com", guidePassword)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	if body := string(must.Get(io.ReadAll(res.Body))); body != "the tracker" {
		t.Errorf("after signing in, got status %d and body %q, want \"the tracker\"", res.StatusCode, body)
	}

	// doctor fails, because of the self-signed certificates that the guide mentions.
	report, _ := m.Try("doctor")
	if !strings.Contains(report, "self-signed") || strings.Contains(report, "FINDING: redirect address") {
		t.Errorf("output of doctor:\n%s\nwant a finding about self-signed certificates, and none about redirect URIs",
			report)
	}
}

// routesGuideForTutorial returns the guide with the replacements that it lists for the tutorial's mesh.
func routesGuideForTutorial() string {
	page := string(must.Get(os.ReadFile("../docs/routes.md")))

	var pairs []string
	for _, row := range guideReplacement.FindAllStringSubmatch(page, -1) {
		pairs = append(pairs, row[1], row[2])
	}
	return strings.NewReplacer(pairs...).Replace(page)
}

// startGuideProvider runs an identity provider at guideIssuer, and returns the CA of its certificate.
func startGuideProvider(t *testing.T, host *hosts.Host, redirectURIs []string) *ca.Authority {
	t.Helper()
	authority := must.Get(ca.Open(t.TempDir()))
	cert, key, err := authority.WriteLeaf(t.TempDir(), "sso", "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}

	provider := must.Get(idp.New(idp.Config{
		Issuer: guideIssuer, ClientID: "iapmesh", ClientSecret: guideSecret, RedirectURIs: redirectURIs,
		Users: []idp.User{{Username: "ana@example.com", Subject: "ana", Password: guidePassword}},
	}))
	server, listener := &http.Server{Handler: provider.Handler()}, must.Get(host.Listen(9443))
	go func() { _ = server.ServeTLS(listener, cert, key) }() // ServeTLS returns when the cleanup closes the server
	t.Cleanup(func() { server.Close() })

	return authority
}

// followsGuide runs the shell blocks in steps, and appends the YAML blocks to mesh.yaml.
func (m *module) followsGuide(steps string) {
	m.T.Helper()
	var config string
	for _, block := range guideBlock.FindAllStringSubmatch(steps, -1) {
		language, text := block[1], block[2]
		switch {
		case language == "sh":
			for line := range strings.Lines(text) {
				command, exports := strings.CutSuffix(line, ">mesh.yaml\n")
				if out := m.Run(strings.Fields(command)[1:]...); exports {
					config = out
				}
			}
		default:
			config += text
		}

		harness.WriteFile(m.T, filepath.Join(m.Dir, "mesh.yaml"), config)
	}
}
