package login_test

import (
	"bytes"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"testing"
)

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Unauthenticated clients can send any number of invalid requests. These must not be logged, or they would
// drown out the messages that matter.
func TestInvalidUnauthenticatedRequestsAreNotLogged(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	for _, path := range []string{
		"/.iapmesh/sign_in?rd=" + url.QueryEscape("https://evil.example.com/"), "/.iapmesh/sign_in?rd=//x",
		"/.iapmesh/sign_in?request=x", "/.iapmesh/handoff?ticket=x",
		"/.iapmesh/callback?state=x&code=y", "/.iapmesh/nothing", "/.iapmesh/sign_out/complete?note=x",
	} {
		for _, host := range []string{"auth", "billing"} {
			if page := mesh.user().get(mesh.url("eu", host, path)); page.StatusCode == http.StatusInternalServerError {
				t.Errorf("GET %s at host %s: status = %d, want no internal server error", path, host, page.StatusCode)
			}
		}
	}

	if logged := mesh.regions["eu"].log.String(); logged != "" {
		t.Errorf("the log has %d lines, want none; it begins: %.300s", strings.Count(logged, "\n"), logged)
	}
}
