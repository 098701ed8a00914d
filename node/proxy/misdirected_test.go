package proxy_test

import (
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

// strictSite starts an application that, like Apache with several sites, responds with 421 unless the TLS
// server name matches Host. It returns a route to the application's IP address.
func strictSite(t *testing.T, serverName, fields string) (route string) {
	app := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS.ServerName != r.Host {
			w.WriteHeader(http.StatusMisdirectedRequest)
		}
	}))
	t.Cleanup(app.Close)

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: app.Certificate().Raw})
	return strings.Replace(appRoute("app", fields), "url: http://APP",
		fmt.Sprintf("url: %q, verify: ca, server_name: %q, ca: %q", app.URL, serverName, ca), 1)
}

func TestMisdirectedRequestsRaiseAWarningThatNamesServerName(t *testing.T) {
	t.Parallel()
	for name, fields := range map[string]string{
		"one host": "", "health check": "health: /healthz", "wildcard": `hosts: ["*.apps.example.com"]`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newCheckedMesh(t, strictSite(t, "", fields), http.NotFound)

			mesh.get("app.example.com", "/", nil)
			mesh.get("wiki.apps.example.com", "/", nil)

			mesh.awaitFailing("app", "server_name")
			_, err := mesh.proxy.Targets()[0].Try(t.Context())
			if !healthcheck.IsMisconfigured(err) || !strings.Contains(err.Error(), "server_name") {
				t.Errorf("doctor's check: got error %v, want a misconfiguration that names server_name", err)
			}

			mesh.apply(settingsYAML + strictSite(t, "app.example.com", ""))
			mesh.get("app.example.com", "/", nil)
			mesh.awaitFailing("", "")
		})
	}
}

func TestMadeUpWildcardNameThatGets421IsInconclusive(t *testing.T) {
	t.Parallel()
	mesh := newCheckedMesh(t, strictSite(t, "wiki.apps.example.com", `hosts: ["*.apps.example.com"]`), http.NotFound)

	if _, err := mesh.proxy.Targets()[0].Try(t.Context()); !errors.As(err, new(*healthcheck.Inconclusive)) {
		t.Errorf("doctor's check: got error %v, want Inconclusive", err)
	}
}
