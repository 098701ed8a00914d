//go:build linux

// Package rehearsal takes a mesh of the previous release through the steps of CHANGELOG.md, and checks who gets
// in. It does not depend on how the mesh was deployed, so the tests of the install guide, the hosts module and
// the chart share it. Each of them then upgrades and rolls back in its own way.
package rehearsal

import (
	"context"
	"crypto/tls"
	_ "embed"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"text/template"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	domain       = "rehearsal.test"
	clientSecret = "the secret of the client"
	appBody      = "the application"
)

//go:embed mesh.yaml.tmpl
var meshTemplate string

// Dialer connects to an IP address and port.
type Dialer func(ctx context.Context, network, address string) (net.Conn, error)

// Deployment is a running mesh of the previous release. Its machines have addresses in 10.0.0.0/8.
type Deployment struct {
	Does func(script string) string // runs a shell script with an owner's profile, and returns its output
	Dir  string                     // the script's working directory

	Region  string          // a region with a proxy
	Proxies func() []string // the proxies' current HTTPS addresses

	// The users, the identity providers and the application are on one machine.
	Address string
	Listen  func() (net.Listener, error)
	Dial    Dialer
}

// Rehearsal is a deployment with one instance of everything that the upgrade changes.
type Rehearsal struct {
	Deployment
	t            *testing.T
	old, current string // the CLIs
	authority    *ca.Authority
	callers      map[string]*caller
}

// Start configures the mesh with the previous release's CLI, and signs its users in.
func Start(t *testing.T, d Deployment) *Rehearsal {
	t.Helper()
	r := &Rehearsal{Deployment: d, t: t, old: harness.Released(t), current: harness.Binary(t),
		authority: must.Get(ca.Open(t.TempDir(), domain, "10.0.0.0/8"))}
	r.writeFiles()

	r.admin(r.old, `cat rehearsal.pem rehearsal-key.pem | iapmesh set secret rehearsal-certificate --file -
		iapmesh set secret rehearsal-client --file rehearsal-client.txt
		iapmesh apply -f before.yaml --wait`)
	r.signIn()
	r.check(func(p probe) outcome { return p.previous }, r.Proxies()...)
	return r
}

// admin runs a script in which iapmesh is the given CLI.
func (r *Rehearsal) admin(program, script string) string {
	r.t.Helper()
	return r.Does(`iapmesh() { "` + program + `" "$@" --timeout 1m; }` + "\n" + script)
}

// writeFiles starts the servers, and writes the configuration as before.yaml and after.yaml.
func (r *Rehearsal) writeFiles() {
	_, _, err := r.authority.WriteLeaf(r.Dir, "rehearsal", "*."+domain)
	must.Do(r.t, err)
	harness.WriteFile(r.t, filepath.Join(r.Dir, "rehearsal-client.txt"), clientSecret)

	app := must.Get(r.Listen())
	r.serve(app, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, appBody) }))
	values := struct {
		Region, Address, App, CA string
		Issuers                  map[string]string
		Edited                   bool
	}{r.Region, r.Address, "http://" + r.addressOf(app), string(r.authority.CertPEM()),
		map[string]string{"corp": r.startProvider(), "partner": r.startProvider()}, false}

	for _, name := range []string{"before.yaml", "after.yaml"} {
		var text strings.Builder
		must.Do(r.t, template.Must(template.New(name).Parse(meshTemplate)).Execute(&text, values))
		harness.WriteFile(r.t, filepath.Join(r.Dir, name), text.String())
		values.Edited = true
	}
}

// startProvider starts an identity provider, and returns its issuer.
func (r *Rehearsal) startProvider() string {
	l := must.Get(r.Listen())
	config := idp.Config{Issuer: "https://" + r.addressOf(l), ClientID: "iapmesh", ClientSecret: clientSecret,
		RedirectURIs: []string{"https://auth." + domain + "/.iapmesh/callback"}}
	for _, name := range []string{"ana", "eve"} {
		config.Users = append(config.Users, idp.User{Username: name + "@" + domain, Subject: name,
			Password: harness.UserSecret, Groups: []string{"staff"}})
	}

	secure := &tls.Config{Certificates: []tls.Certificate{must.Get(r.authority.Leaf(r.Address))}}
	r.serve(tls.NewListener(l, secure), must.Get(idp.New(config)).Handler())
	return config.Issuer
}

func (r *Rehearsal) addressOf(l net.Listener) string {
	_, port, _ := net.SplitHostPort(l.Addr().String())
	return net.JoinHostPort(r.Address, port)
}

func (r *Rehearsal) serve(l net.Listener, h http.Handler) {
	s := &http.Server{Handler: h}
	go func() { _ = s.Serve(l) }()
	r.t.Cleanup(func() { _ = s.Close() })
}

// TakeSteps follows the changelog up to the upgrade of the first node.
func (r *Rehearsal) TakeSteps() {
	r.t.Helper()
	closed, kept, warnings := r.checkSnapshot("before.snapshot")
	wantClosed := []string{"Route/bastion", "Route/code", "Route/legacy", "Route/shop.files", "Route/shop.web",
		"Service/mesh-apply"}
	if wantKept := []string{"Route/pay", "Route/pay"}; !slices.Equal(closed, wantClosed) || !slices.Equal(kept, wantKept) {
		r.t.Errorf("check --snapshot lists %q as closed and %q as kept, want %q and %q", closed, kept, wantClosed, wantKept)
	}
	for topic, name := range map[string]string{
		"max_staleness": "Route/bastion", "trusted_proxies": "Route/office", "pull request": "Service/mesh-plan",
		"administrative role": "Service/monitor", "all identity providers": "corp/eve", "databases": "Route/orders",
		"forward authentication": "10.250.0.0/24", "child teams": "github/acme/platform", "user header": "Route/forum",
	} {
		if !slices.ContainsFunc(warnings, func(w string) bool { return strings.Contains(w, topic) && strings.Contains(w, name) }) {
			r.t.Errorf("check --snapshot has no warning about %s that names %s: %q", topic, name, warnings)
		}
	}

	r.admin(r.current, `if iapmesh validate -f before.yaml; then echo 'validate accepts the old files' >&2; exit 1; fi
		iapmesh validate -f after.yaml
		iapmesh apply -f after.yaml --wait
		iapmesh revoke user partner/eve --block --wait`)

	if closed, kept, _ := r.checkSnapshot("edited.snapshot"); len(closed)+len(kept) > 0 {
		r.t.Errorf("after the edits, check --snapshot lists %q as closed and %q as kept, want nothing", closed, kept)
	}
	r.Check()
}

// checkSnapshot returns the sorted resources whose rules are closed or kept, and the warnings.
func (r *Rehearsal) checkSnapshot(file string) (closed, kept, warnings []string) {
	r.admin(r.old, "iapmesh save snapshot --out "+file)
	var result struct {
		Warnings []string
		Rules    []struct {
			Resource string
			Closed   bool
		} `json:"unsafe_rules"`
	}
	must.Do(r.t, json.Unmarshal([]byte(r.admin(r.current, "iapmesh check -o json --snapshot "+file)), &result))

	for _, rule := range result.Rules {
		if rule.Closed {
			closed = append(closed, rule.Resource)
		} else {
			kept = append(kept, rule.Resource)
		}
	}
	slices.Sort(closed)
	slices.Sort(kept)
	return closed, kept, result.Warnings
}
