package proxy_test

import (
	"net/http"
	"testing"
)

func TestEachRefusalIsEitherAuditedOrCountedExactlyOnce(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	total := func() int {
		mesh.refused.mu.Lock()
		defer mesh.refused.mu.Unlock()
		return len(mesh.refused.records) + len(mesh.refused.seen)
	}

	revoked, sid := mesh.signInAs("okta/finance")
	mesh.revoke(sid)

	for name, header := range map[string]http.Header{
		"script":     {},
		"navigation": {"Accept": {browser}},
		"form":       {"Accept": {browser}, "Sec-Fetch-Mode": {"cors"}},
		"cross-site frame": {"Accept": {browser}, "Sec-Fetch-Mode": {"navigate"}, "Sec-Fetch-Dest": {"iframe"},
			"Sec-Fetch-Site": {"cross-site"}},
		"revoked token":  {"Authorization": {"Bearer " + revoked.Value}},
		"revoked cookie": {"Cookie": {revoked.Name + "=" + revoked.Value}},
	} {
		for _, method := range []string{http.MethodGet, http.MethodPost} {
			for _, host := range []string{"billing.example.com", "api.example.com"} {
				before, r := total(), mesh.request(method, host, "/x", nil)
				r.Header = header.Clone()
				if res := mesh.do(r); res.StatusCode == http.StatusOK || total()-before != 1 {
					t.Errorf("%s, %s %s: status = %d, with %d records and counts in total; want a refusal that is recorded or counted exactly once",
						name, method, host, res.StatusCode, total()-before)
				}
			}
		}
	}
}
