// Package offlinetest implements the client side of the CLI's sign-in protocol for tests. Unlike
// cmd/internal/userclient, it uses no files, environment or clock, so one process can simulate many users.
package offlinetest

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// Terminal simulates a signed-in CLI. It caches no tokens, so each call to Token contacts a proxy. A copy of
// a Terminal does not see later updates to Statement.
type Terminal struct {
	login.CommandLineKey
	Statement string
	// Legacy simulates an older CLI that does not support statements.
	Legacy bool
	// Browser confirms the login. Its transport also sends the CLI's requests. Required.
	Browser *dev.Browser
}

// The parameter names and the signature are hard-coded, as in an installed CLI, so that a change to the
// protocol fails the tests.
const (
	paramStatement = "statement"
	paramSignature = "signature"
)

func sign(renewalKey, host, secret string) string {
	mac := hmac.New(sha256.New, []byte(renewalKey))
	mac.Write([]byte("iapmesh/proof-key/v1"))

	signature := ed25519.Sign(ed25519.NewKeyFromSeed(mac.Sum(nil)), []byte("iapmesh/proof/v1 "+host+" "+secret))
	return base64.RawURLEncoding.EncodeToString(signature)
}

var shownCode = regexp.MustCompile(`id="copy">([\w-]+)\.?([\w-]*)@`)

// Login simulates `iapmesh login --no-browser` against the origin of the sign-in host, such as
// https://auth.localhost:8443.
func (t *Terminal) Login(ctx context.Context, origin, user, password string) error {
	verifier := oauth2.GenerateVerifier()
	query := url.Values{"challenge": {oauth2.S256ChallengeFromVerifier(verifier)}}
	if !t.Legacy {
		query.Set(paramStatement, "1")
	}

	address := origin + login.PathCommandLine + "?" + query.Encode()
	page, err := t.Browser.SignIn(ctx, address, user, password)
	if err != nil {
		return err
	}
	page.Body.Close()

	body, err := post(ctx, t.Browser.Client, address, nil)
	if err != nil {
		return err
	}
	code := shownCode.FindStringSubmatch(string(body))
	if code == nil {
		return fmt.Errorf("the page at %s shows no code", origin)
	}

	resp, err := t.call(ctx, origin+login.PathCode,
		url.Values{"code": {code[1]}, "verifier": {verifier}, paramStatement: {code[2]}})
	if err != nil {
		return err
	}

	t.CommandLineKey, t.Statement = resp.CommandLineKey, resp.Statement
	if resp.AskSignInHost {
		_, err = t.Token(ctx, origin)
	}
	return err
}

// Token simulates `iapmesh token` for an origin, such as https://echo.localhost:8443.
func (t *Terminal) Token(ctx context.Context, origin string) (string, error) {
	u, err := url.Parse(origin)
	if err != nil {
		return "", err
	}

	secret := signins.RenewalSecret(t.Key, u.Hostname())
	resp, err := t.call(ctx, origin+login.PathToken, url.Values{"session": {t.Session}, "secret": {secret},
		paramStatement: {t.Statement}, paramSignature: {sign(t.Key, u.Hostname(), secret)}})
	t.Statement = cmp.Or(resp.Statement, t.Statement)
	return resp.Token, err
}

// StatusError is the HTTP status with which a proxy has refused a request.
type StatusError int

func (e StatusError) Error() string { return fmt.Sprintf("the proxy answered with status %d", int(e)) }

type response struct {
	login.CommandLineKey
	login.HostToken
	Statement     string `json:"statement"`
	AskSignInHost bool   `json:"ask_sign_in_host"`
}

func (t *Terminal) call(ctx context.Context, address string, form url.Values) (resp response, err error) {
	if t.Legacy {
		form.Del(paramStatement)
		form.Del(paramSignature)
	}

	body, err := post(ctx, &http.Client{Transport: t.Browser.Client.Transport}, address, form)
	if err == nil {
		err = json.Unmarshal(body, &resp)
	}
	return resp, err
}

func post(ctx context.Context, client *http.Client, address string, form url.Values) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, address, strings.NewReader(form.Encode()))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Origin", "https://"+r.URL.Host)

	resp, err := client.Do(r)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK {
		return nil, StatusError(resp.StatusCode)
	}
	return io.ReadAll(resp.Body)
}
