package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// doctorSays runs doctor until it exits with the given status and reports all wanted checks. Each check is
// written as its result, area, object, nodes and the start of its cause. It retries because a node may miss
// the deadline on a busy machine.
func (c *commandLine) doctorSays(status int, want ...string) (got string) {
	c.t.Helper()
	defer func() {
		if c.t.Failed() {
			c.t.Logf("last checks that doctor reported:\n%s", got)
		}
	}()

	c.mesh.Eventually(fmt.Sprintf("doctor exits with %d and says %q", status, want), func() bool {
		out, exit := c.run("doctor", "-o", "json")
		var answer iapmeshv1.DiagnoseResponse
		if err := protojson.Unmarshal([]byte(out), &answer); err != nil {
			c.t.Fatalf("doctor's output is not valid JSON: %v: %s", err, out)
		}

		got = ""
		for _, check := range answer.Checks {
			if check.Code == "" {
				c.t.Errorf("check %v has no specific code, want one", check)
			}
			got += fmt.Sprintf("%s %s %s %v %s\n", cli.EnumText(check.Result), check.Area, check.Object, check.Nodes, check.Cause)
		}

		for _, line := range want {
			if !strings.Contains(got, line) {
				return false
			}
		}
		return exit == status
	})
	return got
}

func TestDoctorReportsConfigurationMistakes(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	cli := newCommandLine(t, mesh)
	cli.doctorSays(0, "ok warnings", "ok quorum", "ok versions", "ok aggregators", "ok profiles profile of root",
		"ok identity providers client secret at dev [eu-west/eu-west-1]", "ok upstreams upstream http://127.0.0.1",
		"not-checked certificates", "ok warnings the configuration", "ok nodes HTTPS listener of node eu-west-1")
	if out, status := cli.viewer().run("doctor"); status != 1 || out != "" {
		t.Errorf("doctor as a viewer: exit status = %d, output = %s; want 1 and no output", status, out)
	}

	elsewhere := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("doctor followed an upstream's redirect, want it not followed")
	}))
	defer elsewhere.Close()
	moved := httptest.NewServer(http.RedirectHandler(elsewhere.URL+"/authorize?client_id=app", http.StatusFound))
	defer moved.Close()
	untrusted := mesh.Serve(http.NotFoundHandler())
	route := func(name, url string) string {
		return fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [other.localhost]\npath: /%[1]s\nidentity_providers: [dev]\n"+
			"upstreams: [{url: %q}]\nallow: [{authenticated: true}]\n", name, url)
	}

	const wrong = "a-wrong-client-secret"
	file := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte(wrong), 0o600); err != nil {
		t.Fatal(err)
	}
	cli.eventually(nil, "set", "secret", "dev-client", "--file", file, "--wait")

	mesh.Apply(strings.ReplaceAll(mesh.Configuration(), nodetest.SignInHost, "new.localhost") +
		route("down", "http://127.0.0.1:1") + route("moved", moved.URL) + route("tls", untrusted.URL) +
		route("checked", moved.URL) + "health: /healthz\n" +
		"---\n{kind: Route, name: shut, hosts: [other.localhost], answer: {status: 200}, allow: [{groups: [dev/finance]}]}")

	const from = " [eu-west/eu-west-1] "
	got := cli.doctorSays(1,
		"finding identity providers client secret at dev"+from+"it rejects client iapmesh with the client secret",
		"finding identity providers redirect address at dev"+from+"the provider rejects the redirect URI https://new.",
		"finding warnings new.localhost [] on eu-west-1, no certificate covers new.localhost, other.localhost",
		"finding warnings shut [] nobody can sign in to route shut: allow[0] is for users who sign in",
		"finding upstreams upstream http://127.0.0.1:1 of route down"+from+"dial tcp",
		"finding upstreams upstream "+untrusted.URL+" of route tls"+from+"TLS with",
		"ok upstreams upstream "+moved.URL+" of route moved"+from+"it returns 302",
		"ok upstreams upstream "+moved.URL+" of route checked"+from+"it passes its health check")
	if strings.Contains(got, wrong) {
		t.Errorf("doctor's output contains the client secret, want it hidden:\n%s", got)
	}
	cli.eventually([]string{"1 of 1 nodes up, 3 warnings\n"}, "status") // warnings do not change the exit status from 0
}

func TestDoctorAsksForSignInUntilOneSucceedsWithCurrentConfiguration(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const redirect = " identity providers redirect address at dev [eu-west/eu-west-1] "
	const asks = "not-checked" + redirect + "only a real sign-in"
	const confirmed = "ok" + redirect + "users have signed in with the current configuration"
	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("us-east", "proxy")
	cli := newCommandLine(t, mesh)
	cli.doctorSays(0, asks)

	mesh.In("eu-west").SignIn("ana@example.com")
	signedIn := time.Now().Unix()
	cli.doctorSays(0, confirmed,
		"not-checked identity providers redirect address at dev [us-east/us-east-1] users have signed in, but only")

	// Neither the end of the session nor a new route brings the request back.
	cli.eventually(nil, "revoke", "user", "ana@example.com", "--block", "--wait")
	config := mesh.Configuration() + "---\n{kind: Route, name: robots, hosts: [" + nodetest.EchoHost +
		"], path: /robots.txt, answer: {status: 200}, allow: [{anyone: true}]}"
	mesh.Apply(config)
	cli.doctorSays(0, confirmed)

	mesh.Eventually("the second of the sign-in has passed", func() bool { return time.Now().Unix() > signedIn })
	mesh.Apply(strings.Replace(config, "kind: IdentityProvider\n", "kind: IdentityProvider\nmfa_acr: [gold]\n", 1))
	cli.doctorSays(0, asks)
}

func TestDoctorReportsDownRegion(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	far := mesh.AddNode("us-east", "proxy")
	cli := newCommandLine(t, mesh)
	cli.doctorSays(0, "ok dns host echo.localhost [eu-west/eu-west-1 us-east/us-east-1]", "ok clocks node us-east-1",
		"ok nodes HTTPS listener of node us-east-1 [eu-west/eu-west-1 us-east/us-east-1]",
		"ok identity providers client secret at dev [eu-west/eu-west-1 us-east/us-east-1]")

	far.Stop()
	mesh.OutlastSilence()
	cli.doctorSays(1, "finding warnings us-east [] region us-east is down", "not-checked upstreams region us-east",
		"not-checked certificates node us-east-1", "not-checked versions node us-east-1")
}
