package main

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestUpstreamIsHealthyOnlyWhileItResponds(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	app := httptest.NewServer(http.NotFoundHandler())
	defer app.Close()

	ana := mesh.In("eu-west").SignIn("ana@example.com")
	before, _, _ := strings.Cut(mesh.Configuration(), "kind: Route")
	mesh.Apply(before + "kind: Route\nname: echo\nhosts: [" + nodetest.EchoHost + "]\nidentity_providers: [dev]\n" +
		"upstreams: [{url: " + app.URL + "}]\nallow: [{authenticated: true}]\n")

	cli, eu := newCommandLine(t, mesh), mesh.In("eu-west")
	checkHealth := func(health, metric string) {
		t.Helper()
		cli.eventually([]string{app.URL + "  " + health}, "get", "routes")
		series := `iapmesh_upstream_answering{route="echo",upstream="` + app.URL + `"} ` + metric
		if !strings.Contains(eu.Metrics(), series) {
			t.Errorf("the metrics lack the series %s", series)
		}
	}

	checkHealth("unknown", "0")
	ana.Poll(eu, nodetest.EchoHost, "/")
	checkHealth("1 healthy", "1")

	app.Close()
	ana.Poll(eu, nodetest.EchoHost, "/")
	checkHealth("unknown", "0") // it would be reported as failing only after ten seconds
}
