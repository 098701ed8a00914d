package bench_test

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	distanceUsers  = 9 // user 0 makes the timed requests, and the others make the load
	distanceIssuer = "https://" + nearIP + ":8443"
)

func (l *distanceLab) proxies() []*harness.MixedNode { return l.Nodes[1:] }

// startMesh creates the mesh and signs the users in, while the link has no delay yet.
func (l *distanceLab) startMesh() {
	control := l.Named("control")
	l.Start = control.Launch
	for _, n := range l.Nodes {
		n.Config = l.Write(n.Name+".yaml", l.nodeConfig(n))
	}

	// If an old release is used, it also creates the mesh, so that no feature is enabled that it lacks.
	old := os.Getenv("IAPMESH_OLD")
	if old != "" {
		for name := range strings.SplitSeq(cmp.Or(os.Getenv("IAPMESH_OLD_AT"), "far"), ",") {
			if l.network.Host(name) == nil {
				l.T.Fatalf("invalid node %q in OLD_AT: want near, far, site or control, separated by commas", name)
			}
			l.Named(name).Program = old
		}
	}
	l.By(old).Run("init", "--config", control.Config, "--trust-domain", distanceDomain,
		"--bootstrap-key-file", "bootstrap.key", "--profile-out", l.Profile)

	l.T.Cleanup(l.End)
	control.Start(control.Program)
	awaitReady(l.T, l.network, control)
	l.Run("issue", "key", "--name", "site", "--private", "--region", "site", "--routes", "site-*", "--key-out", "site.key")
	for _, n := range l.proxies() {
		n.Start(n.Program)
	}
	awaitReady(l.T, l.network, l.proxies()...)

	l.Run("set", "secret", "provider", "--file", l.Write("secret", l.serveProvider()))
	l.Run("apply", "-f", l.Write("mesh.yaml", l.resources()), "--wait")
	l.signIn()
}

func (l *distanceLab) nodeConfig(n *harness.MixedNode) string {
	text := fmt.Sprintf("name: %s\nregion: %s\ndata_dir: %[1]s\nstop_delay: 0s\nlisten:\n  ops: 127.0.0.1:9464\n", n.Name, n.Region)
	join := func(key string) string {
		return fmt.Sprintf("join: {addresses: ['%s:7443'], key: {file: %s}}\n", controlIP, key)
	}
	if n.Name == "site" {
		return text + "dial_out: true\n" + join("site.key")
	}

	ip := l.network.Host(n.Name).Address()
	text += fmt.Sprintf("  mesh: %s:7443\n  gossip: %[1]s:7946\n", ip)
	if n.Name == "control" {
		return text + "roles: [control, aggregator]\n"
	}

	return text + fmt.Sprintf("  proxy: %s:443\nroles: [proxy]\ntls: {certificates: [{cert_file: %s, key_file: %s}]}\n",
		ip, l.cert, l.key) + join("bootstrap.key")
}

func awaitReady(t testing.TB, network *hosts.Network, nodes ...*harness.MixedNode) {
	t.Helper()
	for _, n := range nodes {
		c := dev.Client(dev.Config{Dial: network.Host(n.Name).Dial, Timeout: harness.RequestWithin})
		harness.Eventually(t, harness.ReadyWithin, n.Name+" is ready", func() error {
			r, err := c.Get("http://127.0.0.1:9464/readyz")
			if err != nil {
				return err
			}
			defer r.Body.Close()
			return statusError(r)
		})
		c.CloseIdleConnections()
	}
}

func (l *distanceLab) resources() string {
	text := fmt.Sprintf(`kind: Settings
name: mesh
issuer: https://auth.%s
sign_in_host: auth.%[1]s
---
kind: IdentityProvider
name: dev
oidc: {issuer: '%s', client_id: iapmesh, client_secret: {secret: provider}, ca: %q}
`, distanceDomain, distanceIssuer, l.CA.CertPEM())

	for _, region := range []string{"far", "site"} {
		for _, route := range []struct{ name, upstream, more string }{
			{"web", "http://" + appAddress, ""},
			{"grpc", "h2c://" + appAddress, "path: /grpc"},
			{"stalled", "h2c://" + stalledAddress, "path: /stalled"},
			{"tcp", fmt.Sprint("tcp://127.0.0.1:", echoPort), ""},
		} {
			text += fmt.Sprintf(`---
kind: Route
name: %[1]s-%[2]s
hosts: [%[1]s.%[3]s]
identity_providers: [dev]
allow: [{authenticated: true}]
upstreams: [{url: '%[4]s', region: %[1]s}]
%[5]s
`, region, route.name, distanceDomain, route.upstream, route.more)
		}
	}
	return text
}

// serveProvider runs the identity provider, and returns its client secret.
func (l *distanceLab) serveProvider() string {
	config := idp.Config{Issuer: distanceIssuer, ClientID: "iapmesh", ClientSecret: "of the provider",
		RedirectURIs: []string{"https://auth." + distanceDomain + "/.iapmesh/callback"}}
	for i := range distanceUsers {
		config.Users = append(config.Users, idp.User{Username: harness.UserName(i) + "@example.com",
			Subject: harness.UserName(i), Password: harness.UserSecret})
	}

	server := &http.Server{Handler: must.Get(idp.New(config)).Handler()}
	go server.ServeTLS(l.listen("near", 8443), l.cert, l.key)
	return config.ClientSecret
}

// signIn gets each user's cookies for both host names.
func (l *distanceLab) signIn() {
	l.cookies = map[string][]string{}
	for _, host := range []string{"far." + distanceDomain, "site." + distanceDomain} {
		page := &url.URL{Scheme: "https", Host: host, Path: "/"}
		for i := range distanceUsers {
			harness.Eventually(l.T, harness.DoneWithin, "a user signs in at "+host, func() error {
				browser := dev.NewBrowser(dev.Config{CA: l.CA.Pool(), Dial: l.network.Host("near").Dial,
					Hosts: map[string]string{host: nearIP, "auth." + distanceDomain: nearIP}, Timeout: harness.RequestWithin})
				defer browser.Client.CloseIdleConnections()

				r, err := browser.SignIn(l.T.Context(), page.String(), harness.UserName(i)+"@example.com", harness.UserSecret)
				if err != nil {
					return err
				}
				if err := statusError(r); err != nil {
					return err
				}

				var pairs []string
				for _, c := range browser.Client.Jar.Cookies(page) {
					pairs = append(pairs, c.Name+"="+c.Value)
				}
				l.cookies[host] = append(l.cookies[host], strings.Join(pairs, "; "))
				return nil
			})
		}
	}
}
