package proxy_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

// The gate does not watch a request during its first milliseconds. A revocation in that time must still
// take effect.
func TestRevocationAbortsRequestInItsFirstMilliseconds(t *testing.T) {
	t.Parallel()
	var mesh *testMesh
	mesh = newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mesh.revoke(r.URL.Query().Get("session"))
		if r.URL.Path == "/never-answers" {
			<-r.Context().Done() // the proxy must close the connection
		}
		w.Header().Set("Set-Cookie", "secret=1")
		fmt.Fprint(w, "secret")
	})})

	for _, path := range []string{"/answers-at-once", "/never-answers"} {
		for range 3 { // only the first request has to dial the upstream
			cookie, sid := mesh.signInAs("okta/finance")
			res := mesh.get("billing.example.com", path+"?session="+sid, cookie)
			if res.code() != "session_ended" || res.Header.Get("Set-Cookie") != "" {
				t.Errorf("%s: status %d, headers %v, body %s; want session_ended without the application's cookie",
					path, res.StatusCode, res.Header, res.body)
			}
		}
	}
}

func TestRevocationDuringAuditWriteStopsForwarding(t *testing.T) {
	t.Parallel()
	d, called := &disk{}, make(chan struct{}, 1)
	mesh := newTestMesh(t, options{routes: durableRoutes("before_forward", "refuse"), app: secretApp(called), files: d.open})
	mesh.get("billing.example.com", "/", mesh.ana()) // open the upstream connection in advance
	<-called

	cookie, sid := mesh.signInAs("okta/finance")
	release := d.stall()
	defer release()
	answered := make(chan response, 1)
	go func() { answered <- mesh.get("billing.example.com", "/", cookie) }()
	mesh.awaitRecords(audit.KindDecision, 2)

	mesh.revoke(sid)
	release()
	if res := <-answered; res.code() != "session_ended" || len(called) > 0 {
		t.Errorf("status %d, body %s, %d calls of the application; want session_ended and no call",
			res.StatusCode, res.body, len(called))
	}
}
