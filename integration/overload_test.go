package integration_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func awaitOverloadWarning(m *nodetest.Mesh, text string) {
	m.Eventually("a warning with "+text, func() bool {
		status, _ := m.TryStatus()
		return slices.ContainsFunc(status.GetWarnings(), func(w *iapmeshv1.Warning) bool { return strings.Contains(w.Text, text) })
	})
}

func TestAnonymousRequestsCannotLockOutUsers(t *testing.T) {
	t.Parallel()
	m := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	const public = "{kind: Route, hosts: [" + nodetest.EchoHost + "], answer: {status: 200}, allow: [{anyone: true}], "
	m.Apply(public + "name: open, path: /open}\n---\n" + public + "name: lax, path: /lax, audit: {on_failure: serve}}")
	aggregator, us := m.In("eu-west"), m.In("us-east")

	us.Stop()
	us.Configure(func(c *node.Config) { c.Audit = node.Audit{SegmentBytes: 300 << 10, MaxBytes: 1200 << 10} })
	us.Start()
	us.AwaitReady()
	ana := us.SignIn("ana@example.com")
	visit := func(path string) int { return us.Visit(nodetest.EchoHost, path+strings.Repeat("x", 7000)).StatusCode }

	aggregator.Stop()
	for i := 0; visit("/open/") == http.StatusOK; i++ {
		if i > 2000 {
			t.Fatal("more than 2000 anonymous requests were served without an aggregator, want them refused once their share of the spool is full")
		}
	}
	us.Serves(ana, http.StatusOK)
	awaitOverloadWarning(m, "anonymous requests have used up their share")

	us.Stop()
	us.Start()
	us.EventuallyServes(ana)
	if open, lax := visit("/open/"), visit("/lax/"); open != http.StatusServiceUnavailable || lax != http.StatusOK {
		t.Errorf("anonymous requests after a restart: got %d, and %d on the route with on_failure: serve; want 503 and 200",
			open, lax)
	}

	aggregator.Start()
	m.Eventually("anonymous requests are served again", func() bool { return visit("/open/") == http.StatusOK })
}

func TestApplyAndStatusWarnAboutForwardingLoop(t *testing.T) {
	t.Parallel()
	m := nodetest.Start(t, "eu-west")
	eu := m.In("eu-west")

	route := func(name, upstream, more string) string {
		return fmt.Sprintf("---\n{kind: Route, name: %[1]s, hosts: [%[2]s], path: /%[1]s, allow: [{anyone: true}], "+
			"upstreams: [{url: %[3]q, server_name: %[2]s, ca: %[4]q}], %[5]s}\n", name, nodetest.EchoHost, upstream, m.CertPEM(), more)
	}
	byAddress, byName := "https://"+eu.Config().Listen.Proxy, eu.URL(nodetest.EchoHost, "")
	yaml := route("self", byAddress, "") + route("chain", byName, "upstream_path: /whoami") +
		route("a", byName, "upstream_path: /b") + route("b", byName, "upstream_path: /a")

	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		t.Fatal(err)
	}
	req := &iapmeshv1.ApplyRequest{DryRun: true}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}

	var warnings string
	err = m.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, req, o...)
		warnings = strings.Join(resp.GetWarnings(), "\n")
		return err
	})
	if err != nil || strings.Count(warnings, "forwarding loop") != 3 || !strings.Contains(warnings, "(self -> self)") ||
		!strings.Contains(warnings, "(a -> b -> a)") {
		t.Errorf("dry run: got error %v and the warnings:\n%s\nwant 3 forwarding loops, including self -> self and a -> b -> a",
			err, warnings)
	}

	m.Apply(yaml)
	if status := eu.Visit(nodetest.EchoHost, "/a/").StatusCode; status != http.StatusLoopDetected {
		t.Fatalf("status of a request in a forwarding loop = %d, want 508", status)
	}
	awaitOverloadWarning(m, "route a cannot be served: its requests are caught in a forwarding loop")
}
