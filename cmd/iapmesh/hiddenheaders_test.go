package main

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/headersecret"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestViewerDiffsRouteWithoutSeeingItsCredential(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const route = "kind: Route\nname: logs\nhosts: [logs.localhost]\nupstreams: [{url: 'http://127.0.0.1:1'}]\n" +
		"health: passive\nrequest_headers: {Authorization: Bearer s3cr3t}\n"
	const accepted = route + "tags: {accept: literal_secret}\n"
	owner := newCommandLine(t, nodetest.Start(t, "eu-west"))
	viewer := owner.viewer()

	owner.expectOutput(1, "secret_headers: {Authorization: NAME}", route, "apply", "-f", "-")
	owner.expectOutput(0, "Route/logs", accepted, "apply", "-f", "-", "--wait")

	export, _ := viewer.run("get", "route", "logs", "-o", "yaml")
	history, _ := viewer.run("history", viewer.listedRevisions("route/logs")[0])
	for _, text := range []string{export, history} {
		if strings.Contains(text, "s3cr3t") || !strings.Contains(text, headersecret.Placeholder) {
			t.Errorf("a viewer reads the credential, or no placeholder:\n%s", text)
		}
	}

	viewer.expectOutput(0, `"unchanged"`, accepted, "diff", "-f", "-", "-o", "json")
	viewer.expectOutput(0, `"unchanged"`, export, "diff", "-f", "-", "-o", "json")
	viewer.expectOutput(0, "+title: Logs", export+"title: Logs\n", "diff", "-f", "-")

	owner.expectOutput(0, "Route/logs", export+"title: Logs\n", "apply", "-f", "-")
	owner.expectOutput(0, "Bearer s3cr3t", "", "get", "route", "logs", "-o", "yaml")
}
