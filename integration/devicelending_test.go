package integration_test

import (
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestSharedSignInLinkDoesNotTransferDeviceTrust(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	laptop, private := m.computer(m.issue(m.laptops, "C1")), m.computer(nil)
	start := m.home.URL(nodetest.EchoHost, "/managed")
	const cannotComplete = "cannot be completed"

	// The laptop follows a sign-in link from the unmanaged computer. Its final URL does not contain the result
	// of the device check, and the result in its browser history can no longer be used.
	result := laptop.followUntil("result=", private.followUntil(login.PathDevice, start))
	page := laptop.open(result)
	m.wantPage("the laptop", page, http.StatusBadRequest, cannotComplete)
	if query := page.Request.URL.RawQuery; query != "" {
		t.Errorf("query of the laptop's final URL = %q, want none", query)
	}
	m.wantPage("the other computer with that result", private.open(result), http.StatusBadRequest, cannotComplete)

	// The device check result from the laptop's own sign-in is not valid for another sign-in attempt.
	own, err := url.Parse(laptop.followUntil("result=", start))
	if err != nil {
		t.Fatal(err)
	}
	other, err := url.Parse(private.followUntil("result=", start))
	if err != nil {
		t.Fatal(err)
	}
	other.RawQuery = url.Values{"state": other.Query()["state"], "result": own.Query()["result"]}.Encode()
	m.wantPage("a result in another attempt", private.open(other.String()), http.StatusBadRequest, cannotComplete)

	// Passing on the identity provider's URL, which follows the device check, does not transfer the device
	// either.
	private = m.computer(nil)
	m.wantPage("the laptop's way to the provider", private.open(laptop.followUntil("client_id=", start)),
		http.StatusBadRequest, cannotComplete)
	m.wantPage("in the end, the other computer", private.visit("/managed"), http.StatusForbidden, needsDevice)
}

// commandLine returns the URL that "iapmesh login" opens in the browser.
func (m *deviceMesh) commandLine(verifier, more string) string {
	return m.home.URL(nodetest.EchoHost, login.PathCommandLine+"?challenge="+
		oauth2.S256ChallengeFromVerifier(verifier)+more)
}

// redeem exchanges a code for a token, as "iapmesh login" and "iapmesh token" do. It returns the status of
// a request to /managed with that token, or 0 if the code is refused.
func (m *deviceMesh) redeem(code, verifier, proof string) int {
	m.t.Helper()
	var key, token map[string]string
	form := url.Values{"code": {code}, "verifier": {verifier}, login.ParamProof: {proof}}
	if m.post(nodetest.SignInHost, login.PathCode, form, &key) != http.StatusOK {
		return 0
	}
	form = url.Values{"session": {key["session"]}, "secret": {signins.RenewalSecret(key["key"], nodetest.EchoHost)}}
	if status := m.post(nodetest.EchoHost, login.PathToken, form, &token); status != http.StatusOK {
		m.t.Fatalf("status of the token request = %d, want 200", status)
	}
	return m.Program("the command line", token["token"]).Get(m.home, nodetest.EchoHost, "/managed").StatusCode
}

func TestCLILoginGetsDeviceTrustOnlyOnThatDevice(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	laptop := m.computer(m.issue(m.laptops, "C1"))
	const loopback = "&port=40404&state=ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	codeOf := func(answer loadedPage) string {
		to, err := answer.Location()
		if err != nil {
			t.Fatalf("got %s with body %q, want a redirect with a code", answer.Status, answer.text)
		}
		return to.Query().Get("code")
	}

	verifier := oauth2.GenerateVerifier()
	page := laptop.open(m.commandLine(verifier, loopback+"&proof=form&step_up=device%3Dlaptops"))
	m.wantPage("the confirmation", page, http.StatusOK, "laptops/C1")
	answer, form := laptop.submit(page, nil)
	if answer.StatusCode != http.StatusTemporaryRedirect {
		t.Fatalf("status of the confirmation = %s, want 307 so that the browser posts the form to the CLI", answer.Status)
	}
	if got := m.redeem(codeOf(answer), verifier, ""); got != 0 {
		t.Errorf("status with a code that was redeemed without the proof = %d, want 0 (code refused)", got)
	}
	if got := m.redeem(codeOf(answer), verifier, form.Fields[login.ParamProof]); got != http.StatusOK {
		t.Errorf("status for the CLI on the managed device = %d, want 200", got)
	}
	answer, _ = laptop.submit(page, map[string]string{login.ParamProof: ""})
	m.wantPage("a form without the proof", answer, http.StatusBadRequest, "cannot be completed")

	// Even if the browser's session has the device, a CLI that could be running on another computer gets a
	// separate session without it.
	withDevice := func() {
		m.wantPage("the browser", laptop.open(m.home.URL(nodetest.EchoHost,
			"/.iapmesh/sign_in?rd=/managed&step_up=device%3Dlaptops")), http.StatusOK, served)
	}
	withDevice()
	verifier = oauth2.GenerateVerifier()
	answer, _ = laptop.submit(laptop.open(m.commandLine(verifier, loopback)), nil)
	if got := m.redeem(codeOf(answer), verifier, ""); got != http.StatusForbidden {
		t.Errorf("status for a CLI that does not receive the proof form = %d, want 403", got)
	}

	withDevice()
	verifier = oauth2.GenerateVerifier()
	page = laptop.open(m.commandLine(verifier, ""))
	answer, _ = laptop.submit(page, nil)
	pasted := regexp.MustCompile(`id="copy">([^@<]*)@`).FindStringSubmatch(answer.text)
	if pasted == nil {
		t.Fatalf("the page shows no code to paste: %s", answer.text)
	}
	if got := m.redeem(pasted[1], verifier, ""); got != http.StatusForbidden {
		t.Errorf("status for a CLI with a pasted code = %d, want 403", got)
	}
	m.wantPage("the browser after that", laptop.visit("/managed"), http.StatusOK, served)

	withDevice() // in another tab, while the page for the pasted code is open
	answer, _ = laptop.submit(page, map[string]string{login.ParamProof: strings.Repeat("A", 26)})
	m.wantPage("the old page", answer, http.StatusForbidden, "was not signed in")
	m.wantPage("a pasted code that asks for the device", laptop.open(m.commandLine(verifier,
		"&step_up=device%3Dlaptops")), http.StatusForbidden, "cannot use your device")
	m.wantPage("a pasted code that claims to take a form", laptop.open(m.commandLine(verifier, "&proof=form")),
		http.StatusBadRequest, "not valid")
}

// fromAddress is a RoundTripper that sets X-Forwarded-For to an address, as a load balancer would.
type fromAddress struct {
	http.RoundTripper
	address string
}

func (f fromAddress) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("X-Forwarded-For", f.address)
	return f.RoundTripper.RoundTrip(r)
}

func TestMCPClientGetsDeviceTrustOnlyOnThatDevice(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	m.Apply(strings.Replace(m.home.DeviceSettings(), "name: mesh\n", "name: mesh\ntrusted_proxies: [127.0.0.0/8]\n", 1))
	laptop := m.computer(m.issue(m.laptops, "C1"))
	c := &mcpClient{t: t, mesh: m.Mesh, http: m.Browser().Client, verifier: oauth2.GenerateVerifier()}

	consent := func(config *oauth2.Config, says string) func() (*oauth2.Token, error) {
		page := laptop.open(config.AuthCodeURL("s", oauth2.S256ChallengeOption(c.verifier),
			oauth2.SetAuthURLParam("resource", m.home.URL(nodetest.EchoHost, "/mcp"))))
		m.wantPage("the consent page", page, http.StatusOK, says)
		answer, _ := laptop.submit(page, map[string]string{"answer": "allow"})
		to, err := answer.Location()
		if err != nil {
			t.Fatalf("got %s with body %q, want a redirect with a code", answer.Status, answer.text)
		}
		return func() (*oauth2.Token, error) {
			return config.Exchange(c.context(), to.Query().Get("code"), oauth2.VerifierOption(c.verifier))
		}
	}

	calls := func(what string, tokens *oauth2.Token, want string) {
		t.Helper()
		if _, text := c.call(m.home, "/mcp", "Authorization", "Bearer "+tokens.AccessToken); !strings.Contains(text,
			want) {
			t.Errorf("%s: want a response that contains %q, got %s", what, want, text)
		}
	}
	refreshed := func(old *oauth2.Token) *oauth2.Token {
		return c.requireTokens("a refresh", func() (*oauth2.Token, error) { return c.refresh(m.home, old) })
	}

	redeem := consent(c.oauthConfig(m.home), "is treated as the managed device <strong>laptops/C1")
	own := c.http.Transport
	c.http.Transport = fromAddress{own, "203.0.113.9"}
	c.isRefused("the code at another address", redeem)
	c.http.Transport = own
	tokens := c.requireTokens("the code on the device", redeem)
	calls("a local client", tokens, served)
	c.http.Transport = fromAddress{own, "203.0.113.9"} // the laptop has moved to another network
	calls("a local client after a refresh", refreshed(tokens), served)
	c.http.Transport = own

	hosted := c.oauthConfig(m.home)
	hosted.RedirectURL = "https://agent.example/callback"
	tokens = c.requireTokens("the code of a hosted client", consent(hosted, "It will be refused"))
	calls("a hosted client", tokens, needsDevice)
	calls("a hosted client after a refresh", refreshed(tokens), needsDevice)
}
