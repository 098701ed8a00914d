package proxy_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func TestAllowPathsSettingPermitsEncodedPercentSigns(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML + `---
kind: Route
name: jenkins
hosts: [ci.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
deny: [{paths: [/script/]}]
allow_paths: [encoded_percent, non_utf8]
`})
	cookie := mesh.ana()

	const branch = "/job/feature%252Flogin/"
	if got := mesh.get("ci.example.com", branch, cookie).echo(t).RequestURI; got != branch {
		t.Errorf("the application got %s, want %s", got, branch)
	}
	record := mesh.awaitRecords(audit.KindDecision, 1)[0]
	if record.Path != "/job/feature%2Flogin/" || record.Detail["raw_path"] != branch {
		t.Errorf("the decision record has the path %q and details %v, want the path decoded once, and the original in raw_path",
			record.Path, record.Detail)
	}

	for _, path := range []string{"/%2573cript/", "/scr%FFipt/"} {
		if got := mesh.get("ci.example.com", path, cookie).StatusCode; got != http.StatusForbidden {
			t.Errorf("GET %s: status %d, want 403", path, got)
		}

		move := mesh.request("MOVE", "ci.example.com", "/a", cookie)
		move.Header.Set("Destination", path)
		if got := mesh.do(move).StatusCode; got != http.StatusForbidden {
			t.Errorf("MOVE to %s: status %d, want 403", path, got)
		}
	}
}
