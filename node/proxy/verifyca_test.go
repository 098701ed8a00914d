package proxy_test

import (
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestVerifyCARouteAcceptsUpstreamCertificateForOtherHostName(t *testing.T) {
	t.Parallel()
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	app.Config.ErrorLog = log.New(io.Discard, "", 0)
	app.StartTLS()
	defer app.Close()

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: app.Certificate().Raw})
	routes := routesYAML
	for _, verify := range []string{"full", "ca"} {
		routes += fmt.Sprintf("--- {kind: Route, name: %s, hosts: [%[1]s.example.com], allow: [{anyone: true}],\n"+
			"  upstreams: [{url: %q, server_name: other.test, verify: %[1]s, ca: %[3]q}]}\n", verify, app.URL, ca)
	}
	mesh := newTestMesh(t, options{routes: routes})

	for host, want := range map[string]int{
		"full.example.com": http.StatusBadGateway,
		"ca.example.com":   http.StatusOK,
	} {
		if res := mesh.get(host, "/", nil); res.StatusCode != want {
			t.Errorf("%s: status %d, want %d: %s", host, res.StatusCode, want, res.body)
		}
	}
}
