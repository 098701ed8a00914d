package login_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
)

// A browser restores yesterday's tabs, and all of them start a sign-in at once.
func TestRestoredTabsEachReturnToTheirOwnURL(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	var tabs []*http.Response
	for i := range 8 {
		tabs = append(tabs, u.get(mesh.url("eu", "billing", fmt.Sprintf("/tab%d?x=%d", i, i))))
	}

	for i, tab := range tabs {
		forms, err := dev.Forms(tab)
		if err != nil || len(forms) != 1 {
			t.Fatalf("the login page in tab %d has %d forms (error %v), want 1", i, len(forms), err)
		}
		page, err := u.Submit(t.Context(), tab, forms[0],
			map[string]string{"username": ana, "password": mesh.password(ana)})
		if err != nil {
			t.Fatal(err)
		}
		got := mesh.expectSignedIn(page)
		if want := fmt.Sprintf("/tab%d?x=%d", i, i); got.URI != want {
			t.Errorf("tab %d ended at %s, want %s", i, got.URI, want)
		}
	}
}

// The provider signs the user in without showing a page, so only the mesh can stop a redirect loop.
func TestBrowserWithoutCookiesGetsErrorInsteadOfRedirectLoop(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.startScriptedProvider()
	u := mesh.user()
	u.Client.Jar = nil

	at := mesh.url("eu", "billing", "/x")
	page := u.get(at)
	mesh.expectPage(page, http.StatusBadRequest, "cannot be completed")
	if got := links(t, page); len(got) != 1 || got[0] != at {
		t.Errorf("links on the error page = %q, want only the original URL", got)
	}
}

// Some providers advertise the offline_access scope but reject it for this client.
func TestSignInRetriesWithoutRejectedOfflineAccessScope(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	e.noOffline = true
	e.discovery = func(d map[string]any) { d["scopes_supported"] = []string{"openid", "groups", "offline_access"} }

	mesh.expectSignedIn(mesh.user().get(mesh.url("eu", "billing", "/")))
	if n := len(e.prompts); n != 2 {
		t.Errorf("the provider got %d authorization requests, want 2", n)
	}
}
