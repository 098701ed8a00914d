package login_test

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/login"
)

func TestCheckReportsProviderMisconfiguration(t *testing.T) {
	t.Parallel()
	const known, unknown = "auth.localhost", "auth.example.com"
	document := func(key string, value any) func(*scriptedProvider) {
		return func(e *scriptedProvider) { e.discovery = func(d map[string]any) { d[key] = value } }
	}

	for name, test := range map[string]struct {
		spoil func(*scriptedProvider) // breaks the scripted provider; if nil, the development provider is used
		host  string
		want  string // text that the warnings must contain; if empty, no warning is expected
	}{
		"an address that is registered": {host: known},
		"another address":               {host: unknown, want: "rejects the redirect URI https://auth.example.com:"},
		"another issuer": {spoil: document("issuer", "https://other.example"), host: known,
			want: `"https://other.example": write that as oidc.issuer`},
		"the issuer of any tenant": {spoil: func(e *scriptedProvider) {
			e.discovery = func(d map[string]any) { d["issuer"] = e.server.URL + "/{tenantid}/v2.0" }
		}, host: known, want: "users of every tenant can sign in"},
		"a sign-in page that is not there": {spoil: document("authorization_endpoint", "https://127.0.0.1:1/x"), host: known,
			want: "sign-in page is not responding"},
		"no answer": {spoil: func(e *scriptedProvider) { e.server.Close() }, host: known, want: "connection refused"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			if test.spoil != nil {
				test.spoil(mesh.startScriptedProvider())
			}

			hosts := []string{test.host + ":1", test.host + ":" + mesh.port("eu")}
			got := strings.Join(login.Check(t.Context(), mesh.config.Providers["dev"], hosts), "\n")
			if !strings.Contains(got, test.want) || test.want == "" && got != "" {
				t.Errorf("Check warnings = %q, want them to contain %q (none if that is empty)", got, test.want)
			}
		})
	}
}

func TestCheckReturnsOnCancelWhenProviderHangs(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	asked, over := make(chan struct{}), make(chan struct{})
	slow := mesh.serve(http.HandlerFunc(func(_ http.ResponseWriter, _ *http.Request) {
		close(asked)
		<-over
	}))
	defer close(over)
	mesh.apply(strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, slow.URL, 1))

	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		<-asked
		cancel()
	}()
	if got := login.Check(ctx, mesh.config.Providers["dev"], nil); len(got) != 1 {
		t.Errorf("Check warnings = %q, want exactly one", got)
	}
}
