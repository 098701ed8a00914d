package login_test

import (
	"net/http"
	"testing"
)

func TestSignInPageReportsProviderRateLimit(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.startScriptedProvider().answer = func(w http.ResponseWriter) bool {
		w.Header().Set("Retry-After", "45")
		w.WriteHeader(http.StatusTooManyRequests)
		return true
	}

	page := mesh.user().get(mesh.url("eu", "billing", "/"))
	mesh.expectPage(page, http.StatusServiceUnavailable, "too many requests")
	if got := page.Header.Get("Retry-After"); got != "45" {
		t.Errorf("Retry-After = %q, want the provider's value 45", got)
	}
}
