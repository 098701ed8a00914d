package proxy_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// warningsLater creates a new proxy. The returned function advances the proxy's clock by a minute twice,
// and returns its warnings, one per line.
func (mesh *testMesh) warningsLater() func() string {
	cfg := mesh.cfg
	var passed atomic.Int64
	cfg.Registerer, cfg.Now = nil, func() time.Time { return mesh.now.Add(time.Duration(passed.Load())) }
	p, err := proxy.New(cfg)
	if err != nil {
		mesh.t.Fatal(err)
	}

	return func() (texts string) {
		passed.Add(int64(time.Minute))
		p.Warnings()
		passed.Add(int64(time.Minute))
		for _, w := range p.Warnings() {
			texts += w.Text + "\n"
			hasSecret := len(diag.Secret.Names(w.Objects)) > 0
			if w.Code == "" || hasSecret != (w.Code == diag.WarnRouteSecret) {
				mesh.t.Errorf("warning = %v, want a code, and a secret among the objects only for WarnRouteSecret", w)
			}
		}
		return texts
	}
}

func TestUnusableSecretCausesWarningWithoutTraffic(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ fields, stored, want string }{
		"a header":     {"upstreams: [{url: 'http://APP'}], secret_headers: {X-Token: s}", "", "there is no secret"},
		"of two lines": {"upstreams: [{url: 'http://APP'}], secret_headers: {X-Token: s}", "a\nb", "must be one line"},
		"a certificate": {"upstreams: [{url: 'https://APP', client_certificate: {secret: s}}]", "no PEM",
			"no PEM certificate found"},
		"a password for all regions": {"upstreams: [{url: 'postgres://APP', region: eu-west}], " +
			"postgres: {accounts: {reader: s}}", "pw", "s is not set for region eu-west"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var routes string
			for _, route := range []string{"a", "b"} {
				routes += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%[1]s.example.com], %s}\n", route, tc.fields)
			}
			mesh := newTestMesh(t, options{routes: routes})
			if tc.stored != "" {
				mesh.storeSecret("s", tc.stored)
			}

			warnings := mesh.warningsLater()
			if got := warnings(); !strings.HasPrefix(got, "routes a, b cannot be served: ") ||
				!strings.Contains(got, tc.want) || strings.Count(got, "\n") != 1 {
				t.Errorf("warnings = %q, want one line for routes a and b with %q", got, tc.want)
			}

			mesh.storeSecrets("s", map[string]string{"assert/eu-west/_": "one line"})
			if got := warnings(); (got != "") != (name == "a certificate") {
				t.Errorf("warnings after storing a one-line secret for the region = %q, want one only if a certificate is required",
					got)
			}
		})
	}
}

func TestRelayingProxyDoesNotWarnAboutMissingSecret(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML + "secret_headers: {X-Token: s}\n"}, "us")
	mesh.near.Warnings()
	mesh.passed.Store(int64(time.Minute))
	if got := mesh.near.Warnings(); len(got) > 0 {
		t.Errorf("warnings of the relaying proxy = %v, want none", got)
	}
}

// fullSpool is an audit spool that reports an error while full is set.
type fullSpool struct {
	gate.Spool
	full atomic.Bool
}

func (s *fullSpool) Healthy() error {
	if s.full.Load() {
		return io.ErrShortWrite
	}
	return nil
}

func TestFullAuditSpoolWarnsAboutRoutesThatRequireAudit(t *testing.T) {
	t.Parallel()
	s := &fullSpool{}
	mesh := newTestMesh(t, options{spool: s, routes: farRoutesYAML + "audit: {on_failure: serve}\n"})
	warnings := mesh.warningsLater()
	for _, want := range []string{"route billing cannot be served: short write\n", ""} {
		s.full.Store(want != "")
		if got := warnings(); got != want {
			t.Errorf("warnings = %q, want %q", got, want)
		}
	}
}

func TestErrorPageDistinguishesOfflineSiteFromApplicationFailure(t *testing.T) {
	t.Parallel()
	const offline, itself = "no connection to the network where the application runs", "the application itself has a problem"
	mesh := newFarMesh(t, options{routes: strings.ReplaceAll(farRoutesYAML, "http://APP", "unix:/nonexistent")}, "us")
	wantErrorPage := func(want string) {
		t.Helper()
		r := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana())
		r.Header.Set("Accept", "text/html")
		if res := mesh.do(r); res.StatusCode != http.StatusBadGateway || !strings.Contains(res.body, want) {
			t.Errorf("status %s, want 502 with the text %q; body: %s", res.Status, want, res.body)
		}
	}

	mesh.down.Store(new("us"))
	wantErrorPage(offline)

	mesh.down.Store(nil)
	wantErrorPage(itself)

	var vanishing atomic.Pointer[farMesh] // the mesh whose links are cut while the request is in flight
	cut := func(http.ResponseWriter, *http.Request) {
		for c := range vanishing.Load().links.Range {
			c.(io.Closer).Close()
		}
	}
	mesh = newFarMesh(t, options{routes: farRoutesYAML, app: http.HandlerFunc(cut)}, "us")
	vanishing.Store(mesh)
	wantErrorPage("no response from the network where the application runs")
}

func TestWarningsSummarizeRoutesBeyondLimit(t *testing.T) {
	t.Parallel()
	var routes string
	for i := range 20 {
		routes += fmt.Sprintf("---\n{kind: Route, name: r%02d, hosts: [r%[1]d.example.com], "+
			"upstreams: [{url: 'http://APP'}], secret_headers: {X-Token: s%02[1]d}}\n", i)
	}

	got := newTestMesh(t, options{routes: routes}).warningsLater()()
	if strings.Count(got, "\n") != 16 || !strings.Contains(got, "routes r15, r16, r17 and 2 more cannot") {
		t.Errorf("warnings = %s, want 16 lines with a summary of the remaining routes", got)
	}
}

func TestRoutesAreProbedUnlessTheyArePassive(t *testing.T) {
	t.Parallel()
	const route = "---\n{kind: Route, name: %s, hosts: [%[1]s.example.com], " +
		"upstreams: [{url: 'unix:/nonexistent'}], health: %q}\n"
	mesh := newFarMesh(t, options{routes: fmt.Sprintf(route, "a", "passive") + fmt.Sprintf(route, "b", "")})
	mesh.passed.Store(int64(time.Minute))

	mesh.run(func(ctx context.Context) error {
		mesh.near.Probe(ctx, upstream.Prober{Every: time.Millisecond})
		return nil
	})

	waittest.Eventually(mesh.t, "route b is the only failing route", func() bool {
		got := mesh.near.FailingUpstreams()
		if len(got) > 0 && got[0].Route != "b" {
			t.Fatalf("FailingUpstreams = %v, want only route b", got)
		}
		return len(got) == 1
	})
}
