package oauth_test

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/oauth"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	host     = "t.example.com"
	hosted   = "https://client.example/back?a=1"
	local    = "http://127.0.0.1:4000/back"
	verifier = "0123456789012345678901234567890123456789012"
)

// configuration returns a configuration in which the MCP routes "tickets" and "other" share a host with a
// website. A third MCP route, "robots", is for services and has its own hosts.
func configuration(t testing.TB, metadataHost string) *resource.Configuration {
	const route = "\n---\n{kind: Route, upstreams: [{url: 'http://10.0.0.9:80'}], "
	docs, err := resource.Parse("mesh.yaml", []byte(
		"{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com}\n---\n"+
			"{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://okta.example.com', client_id: x}}"+
			route+"name: tickets, hosts: ["+host+"], path: /mcp, identity_providers: [okta], "+
			"mcp: {redirect_uris: ['"+hosted+"'], metadata_hosts: ['"+metadataHost+"']}}"+
			route+"name: other, hosts: ["+host+"], path: /other, identity_providers: [okta], mcp: {}}"+
			route+"name: site, hosts: ["+host+", www.example.com]}"+
			route+"name: robots, hosts: ['*.example.com'], mcp: {}}"))
	if err != nil {
		t.Fatal(err)
	}

	c, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// withQuery returns a copy of parameters in which the values from query override those with the same name.
func withQuery(parameters url.Values, query string) url.Values {
	out := maps.Clone(parameters)
	changed, _ := url.ParseQuery(query)
	maps.Copy(out, changed)
	return out
}

func authorizationParams() url.Values {
	return url.Values{"response_type": {"code"}, "client_id": {"iapmesh"}, "redirect_uri": {local}, "state": {"a&b"},
		"code_challenge": {oauth2.S256ChallengeFromVerifier(verifier)}, "code_challenge_method": {"S256"},
		"resource": {"https://" + host + "/mcp"}}
}

func TestMetadataIsOnlyForMCPRoutes(t *testing.T) {
	t.Parallel()
	c := configuration(t, "client.example")
	const issuer, resourceMetadata = "/.well-known/oauth-authorization-server", "/.well-known/oauth-protected-resource"

	for address, want := range map[string]string{
		host + issuer:                            `"client_id_metadata_document_supported":true`,
		"r.example.com" + issuer:                 `"client_id_metadata_document_supported":false`,
		host + resourceMetadata + "/mcp/v1":      `"resource":"https://t.example.com:8443/mcp/v1"`,
		"r.example.com" + resourceMetadata:       `"resource":"https://r.example.com:8443"`,
		host + resourceMetadata:                  "",
		host + resourceMetadata + "/mcpx":        "",
		"r.example.com" + resourceMetadata + "x": "",
		"auth.example.com" + issuer:              "",
		"auth.example.com" + resourceMetadata:    "",
	} {
		r, w := httptest.NewRequest(http.MethodGet, "https://"+address, nil), httptest.NewRecorder()
		if target.IsMCPMetadata(c, r.Host, r.URL.Path) {
			oauth.Describe(w, r, c, r.Host, ":8443")
		}

		if got := w.Body.String(); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("GET %s: body = %s, want it to contain %q (no body if that is empty)", address, got, want)
		}
	}
}

func TestRegisterValidatesClientMetadata(t *testing.T) {
	t.Parallel()
	c := configuration(t, "client.example")
	for body, want := range map[string]string{
		`{"redirect_uris":["https://evil.example/","` + local + `"]}`: `201 {"client_id":"iapmesh","redirect_uris":["` +
			local + `"],"token_endpoint_auth_method":"client_secret_basic"`,
		`{"redirect_uris":["` + hosted + `"]}`:        "201",
		`{"redirect_uris":["https://evil.example/"]}`: `400 {"error":"invalid_redirect_uri"`,
		`{}`: `400 {"error":"invalid_redirect_uri"`,
		`[`:  `400 {"error":"invalid_client_metadata"`,
		`{"redirect_uris":["` + local + `"]}` + strings.Repeat(" ", 16<<10): `400 {"error":"invalid_client_metadata"`,
	} {
		w := httptest.NewRecorder()
		_ = oauth.Register(w, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body)), c, host)
		if got := fmt.Sprint(w.Code, " ", w.Body); !strings.HasPrefix(got, want) {
			t.Errorf("Register(%.80s): response = %s, want prefix %s", body, got, want)
		}
	}
}

func TestRegisterIssuesSecretUnlessAuthMethodIsNone(t *testing.T) {
	t.Parallel()
	for method, want := range map[string]bool{"": true, "client_secret_post": true, "none": false} {
		w := httptest.NewRecorder()
		err := oauth.Register(w, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(`{"redirect_uris":["`+local+
			`"],"token_endpoint_auth_method":"`+method+`"}`)), configuration(t, "client.example"), host)
		if got := w.Body.String(); err != nil || strings.Contains(got, `"client_secret":"`) != want ||
			strings.Contains(got, `"client_secret_expires_at":0`) != want {
			t.Errorf("Register with auth method %q: got response %s and error %v, want no error and a non-expiring secret = %v",
				method, got, err, want)
		}
	}
}

func TestParseRequestValidatesAuthorizationParameters(t *testing.T) {
	t.Parallel()
	c := configuration(t, "client.example")
	const notListed, noServer = "page: its redirect URI is not in", "page: its parameter resource"
	for change, want := range map[string]string{
		"":                                        local + "?code=C&iss=https%3A%2F%2Ft.example.com&state=a%26b",
		"redirect_uri=" + hosted:                  hosted + "&code=C&",
		"redirect_uri=http://localhost":           "http://localhost?code=C&",
		"redirect_uri=http://[::1]:1/x":           "http://[::1]:1/x?code=C&",
		"resource=HTTPS://T.example.com:1/mcp/":   local + "?code=C&",
		"client_id=https://client.example/c.json": local + "?code=C&",

		"redirect_uri=":                                                        notListed,
		"redirect_uri=" + hosted + "1":                                         notListed,
		"redirect_uri=http://localhost.evil.example/":                          notListed,
		"redirect_uri=http://localhost@evil.example/":                          notListed,
		"redirect_uri=http://evil.example@localhost/":                          notListed,
		`redirect_uri=http://localhost/\@evil.example/`:                        notListed,
		"redirect_uri=http://localhost/%23":                                    notListed,
		"redirect_uri=javascript://localhost/":                                 notListed,
		"redirect_uri=" + local + strings.Repeat("a", resource.MaxRedirectURI): notListed,
		"resource=https://t.example.com/other&redirect_uri=" + hosted:          notListed,

		"resource=":                               noServer,
		"resource=https://t.example.com/":         noServer,
		"resource=https://t.example.com/mcp/../x": noServer,
		"resource=http://t.example.com/mcp":       noServer,
		"resource=https://t.example.com/mcp%23":   noServer,
		"resource=https://auth.example.com/":      noServer,
		"resource=https://r.example.com/":         "page: the route has no identity_providers",

		"client_id=mine":                                 "page: its client_id must be",
		"client_id=http://client.example/c.json":         "page: its client_id must be",
		"client_id=https://client.example/":              "page: its client_id must be",
		"client_id=https://client.example/a/../c":        "page: its client_id must be",
		"client_id=https://a@client.example/c":           "page: its client_id must be",
		"client_id=https://client.example:8443/c":        "page: the host of its client_id",
		"client_id=https://client.example.org/c":         "page: the host of its client_id",
		"state=a&state=b":                                "page: its request has a parameter twice",
		"state=" + strings.Repeat("a", 2049):             "page: its state",
		"response_type=token":                            local + "?error=unsupported_response_type&",
		"code_challenge_method=plain":                    local + "?error=invalid_request&",
		"code_challenge=":                                local + "?error=invalid_request&",
		"response_type=x&redirect_uri=https://a.example": notListed,
	} {
		var got string
		switch r, err := oauth.ParseRequest(c, host, withQuery(authorizationParams(), change)); {
		case err != nil:
			got = "page: " + err.Error()
		case r.Refusal != nil:
			got = r.Refused("", r.Refusal)
		default:
			got = r.Allowed("", "C")
		}

		if !strings.HasPrefix(got, want) {
			t.Errorf("authorization request with %.80s: result = %s, want prefix %s", change, got, want)
		}
	}
}

func TestVerifyValidatesClientMetadataDocument(t *testing.T) {
	t.Parallel()
	documents := http.NewServeMux()
	server := httptest.NewTLSServer(documents)
	defer server.Close()
	client, err := fetch.NewClient(string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE",
		Bytes: server.Certificate().Raw})), 0)
	if err != nil {
		t.Fatal(err)
	}
	defer client.CloseIdleConnections()

	c := configuration(t, server.Listener.Addr().String())
	document := func(name, fields string) string {
		return `{"client_id":"` + server.URL + "/" + name + `","client_name":"Desk",` +
			`"redirect_uris":["http://127.0.0.1/back"]` + fields + "}"
	}

	documents.Handle("/moved", http.RedirectHandler("/new", http.StatusFound))
	documents.HandleFunc("/new", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, document("moved", "")) })

	for name, test := range map[string]struct{ fields, want string }{
		"good":     {"", "name: Desk."},
		"reversed": {`,"client_name":"\u202eDe\nsk` + strings.Repeat("x", 99) + `"`, "name: Desk" + strings.Repeat("x", 56) + "."},
		"either": {`,"token_endpoint_auth_method":"private_key_jwt","token_endpoint_auth_methods_supported":["none"]`,
			"name: Desk."},
		"key":      {`,"token_endpoint_auth_method":"private_key_jwt"`, "must allow"},
		"copied":   {`,"client_id":"` + server.URL + `/good"`, "its own address"},
		"nameless": {`,"client_name":""`, "client_name"},
		"other":    {`,"redirect_uris":["http://127.0.0.1/other"]`, "does not list"},
		"large":    {strings.Repeat(" ", 16<<10), "at most 16384 bytes"},
		"broken":   {",", "must be JSON"},
		"moved":    {"-", "redirects are not followed"},
		"missing":  {"-", "status 404"},
	} {
		if test.fields != "-" {
			documents.HandleFunc("/"+name, func(w http.ResponseWriter, _ *http.Request) {
				fmt.Fprint(w, document(name, test.fields))
			})
		}

		r, err := oauth.ParseRequest(c, host, withQuery(authorizationParams(), "client_id="+server.URL+"/"+name))
		if err != nil {
			t.Fatal(err)
		}

		shown, err := r.Verify(t.Context(), client)
		if got := fmt.Sprintf("name: %s. %v", shown, err); !strings.Contains(got, test.want) {
			t.Errorf("Verify of the document %q: result = %s, want it to contain %s", name, got, test.want)
		}
	}
}

type hangingTransport struct{}

func (hangingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	<-r.Context().Done()
	return nil, context.Cause(r.Context())
}

func TestMetadataFetchTimesOutAfterFiveSeconds(t *testing.T) {
	t.Parallel()
	r, err := oauth.ParseRequest(configuration(t, "client.example"), host,
		withQuery(authorizationParams(), "client_id=https://client.example/c.json"))
	if err != nil {
		t.Fatal(err)
	}

	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		if _, err := r.Verify(t.Context(), &http.Client{Transport: hangingTransport{}}); err == nil ||
			time.Since(began) != 5*time.Second {
			t.Errorf("Verify with a hanging server returned after %s with error %v, want an error after 5s",
				time.Since(began), err)
		}
	})
}

func parseToken(c *resource.Configuration, form string) (*oauth.TokenRequest, *oauth.Error) {
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(form))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	return oauth.ParseTokenRequest(httptest.NewRecorder(), r, c, host)
}

func TestParseTokenRequestValidatesGrant(t *testing.T) {
	t.Parallel()
	c := configuration(t, "client.example")
	signed := func(change func(*iapmeshv1.GrantToken)) string {
		claims := &iapmeshv1.GrantToken{SessionId: strings.Repeat("A", 26), Host: host, Route: "tickets",
			ClientId: "iapmesh", RedirectUri: local, Challenge: oauth2.S256ChallengeFromVerifier(verifier)}
		change(claims)
		token, err := signins.SignGrant("key", claims)
		if err != nil {
			t.Fatal(err)
		}
		return token
	}

	code, refresh := signed(func(*iapmeshv1.GrantToken) {}), signed(func(g *iapmeshv1.GrantToken) { g.Counter = 1 })
	form := withQuery(authorizationParams(), "grant_type=authorization_code&code_verifier="+verifier+"&code="+code)
	const invalid = "invalid_grant"
	for change, want := range map[string]string{
		"":                        "",
		"resource=&redirect_uri=": "",
		"grant_type=refresh_token&refresh_token=" + refresh: "",
		"grant_type=refresh_token&refresh_token=" + code:    invalid,
		"code=" + refresh:                 invalid,
		"code=x":                          invalid,
		"code_verifier=":                  invalid,
		"code_verifier=" + verifier + "3": invalid,
		"redirect_uri=http://127.0.0.1:4001/back": invalid,
		"client_id=https://client.example/c.json": invalid,
		"resource=https://t.example.com/other":    "invalid_target",
		"grant_type=client_credentials":           "unsupported_grant_type",
		"client_id=":                              "invalid_request",
		"code=a&code=b":                           "invalid_request",
		"x=" + strings.Repeat("a", 16<<10):        "invalid_request",

		"code=" + signed(func(g *iapmeshv1.GrantToken) { g.Host = "r.example.com" }):                             invalid,
		"code=" + signed(func(g *iapmeshv1.GrantToken) { g.Route = "site" }):                                     invalid,
		"code=" + signed(func(g *iapmeshv1.GrantToken) { g.Route = "deleted" }):                                  invalid,
		"redirect_uri=&code=" + signed(func(g *iapmeshv1.GrantToken) { g.RedirectUri = "https://was.example/" }): invalid,
		"code_verifier=a&code=" + signed(func(g *iapmeshv1.GrantToken) {
			g.Challenge = oauth2.S256ChallengeFromVerifier("a")
		}): invalid,
	} {
		r, refusal := parseToken(c, withQuery(form, change).Encode())
		if refusal == nil && (want != "" || r.Name() != "http://127.0.0.1/back") || refusal != nil && refusal.Code != want {
			t.Errorf("token request with %.80s: got OAuth error %v, want error code %q (if empty, success for the client http://127.0.0.1/back)",
				change, refusal, want)
		}
	}
}

// FuzzRequests checks that no input redirects a browser anywhere but to a loopback address or to the
// route's listed redirect URI.
func FuzzRequests(f *testing.F) {
	c := configuration(f, "client.example")
	f.Add(authorizationParams().Encode())
	f.Add(`{"redirect_uris":["` + local + `"]}`)

	f.Fuzz(func(t *testing.T, text string) {
		_, _ = parseToken(c, text)

		w := httptest.NewRecorder()
		_ = oauth.Register(w, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(text)), c, host)
		if !json.Valid(w.Body.Bytes()) {
			t.Fatalf("registration response = %s, want valid JSON", w.Body)
		}

		query, _ := url.ParseQuery(text)
		r, err := oauth.ParseRequest(c, host, query)
		if err != nil || r.RedirectURI == hosted {
			return
		}

		to, err := url.Parse(r.Allowed("", "C"))
		if err != nil || to.Hostname() != "localhost" && to.Hostname() != "127.0.0.1" && to.Hostname() != "::1" {
			t.Fatalf("redirect target = %s (parse error %v), want a loopback address", to, err)
		}
	})
}
