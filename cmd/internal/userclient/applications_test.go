package userclient

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// signedInAt stores a login with the cached token "old" for a sign-in host that issues the token "new", and
// serves all other paths with list.
func signedInAt(t *testing.T, list http.HandlerFunc) Client {
	t.Helper()
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())

	expires := time.Now().Add(time.Hour)
	mux := http.NewServeMux()
	mux.Handle("/", list)
	mux.HandleFunc(login.PathToken, func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(login.HostToken{Token: "new", Expires: expires})
	})
	server := httptest.NewTLSServer(mux)
	t.Cleanup(server.Close)

	host := server.Listener.Addr().String()
	in := signIn{Version: filesVersion, SignInHost: host}
	in.Session, in.Key = "s", strings.Repeat("A", 43)
	if err := write(signInFile, in); err != nil {
		t.Fatal(err)
	}
	cached := tokens{Version: filesVersion, Session: "s", Hosts: map[string]login.HostToken{host: {Token: "old", Expires: expires}}}
	if err := write(tokensFile, cached); err != nil {
		t.Fatal(err)
	}
	return Client{Timeout: time.Minute, Transport: server.Client().Transport}
}

func TestApplicationsPointsToPortalOfOlderRelease(t *testing.T) {
	c := signedInAt(t, func(w http.ResponseWriter, _ *http.Request) { // the default case of dispatch in 0.8
		w.Header().Set(page.ResponseHeader, "sign_in_failed")
		http.Error(w, `{"title": "This page does not exist"}`, http.StatusNotFound)
	})

	_, err := c.Applications(t.Context())
	if err == nil || !strings.Contains(err.Error(), "older release") || !strings.Contains(err.Error(), "portal at https://127.0.0.1:") {
		t.Errorf("error = %v, want one that names an older release and the portal's URL", err)
	}
}

func TestApplicationsRenewsTokenThatLacksGroups(t *testing.T) {
	c := signedInAt(t, func(w http.ResponseWriter, r *http.Request) {
		_ = json.NewEncoder(w).Encode(loginapi.Applications{Incomplete: session.ReadCookie(r) != "new"})
	})

	if list, err := c.Applications(t.Context()); err != nil || list.Incomplete {
		t.Errorf("Applications = %+v, %v; want the complete list for a new token", list, err)
	}
}
