package main

import (
	"context"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestConnectionsBehindNATCanBeListedAndEnded(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartPatient(t, "eu-west")
	eu, line := mesh.In("eu-west"), newCommandLine(t, mesh)
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true})
	server := mesh.Serve(http.NotFoundHandler()).Listener.Addr().String()
	_, port, _ := net.SplitHostPort(server)
	route := "{kind: Route, name: press, hosts: [" + nodetest.EchoHost + "], identity_providers: [dev], " +
		"upstreams: [{url: 'tcp://" + server + "', region: plant}], allow: [{authenticated: true}]"
	mesh.Apply(route + "}")

	client := eu.SignIn("ana@example.com").Client(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", eu.Config().Listen.Proxy)
	})
	var ws *websocket.Conn
	var id string
	mesh.Eventually("the tunnel opens", func() bool {
		opened, resp, err := websocket.Dial(t.Context(), eu.URL(nodetest.EchoHost, "/.iapmesh/tcp/"+port),
			&websocket.DialOptions{HTTPClient: client})
		if err == nil {
			ws, id = opened, resp.Header.Get("X-Request-Id")
		}
		return err == nil
	})

	defer ws.CloseNow()
	ended := make(chan error, 1)
	go func() {
		var err error
		for err == nil { // skip keep-alives
			_, _, err = ws.Read(t.Context())
		}
		ended <- err
	}()

	line.eventually([]string{id, "ana@example.com", "tcp", server, "press", "plant-1"}, "get", "connections")
	if out, _ := line.run("get", "connections", "--user", "ANA@example.com", "--route", "press", "-o", "name"); out != id+"\n" {
		t.Errorf("get connections with filters printed %q, want only the connection's ID", out)
	}
	line.expectOutput(0, "none", "", "get", "connections", "--route", "echo")

	for _, command := range [][2]string{{"get", "connections"}, {"query", "audit"}} {
		line.expectOutput(0, `currently has no route "perss"`, "", command[0], command[1], "--route", "perss")
		line.expectOutput(0, "the full email address", "", command[0], command[1], "--user", "ana")
	}
	out, _ := line.run("get", "connections", "--route", "press", "--user", "bob@example.com")
	if out != "none\n" {
		t.Errorf("get connections with valid filters that match nothing printed %q, want \"none\" without a hint", out)
	}

	line.expectOutput(0, "the range is empty", "", "query", "audit", "--since", "2026-12-29", "--until", "2026-12-29")
	line.expectOutput(0, "the range is empty", "", "query", "audit", "--since", "1h", "--until", "2h")
	line.expectOutput(0, "", "", "query", "audit", "--since", "2h", "--until", "1h")
	line.expectOutput(0, `"complete": true`, "", "get", "connections", "-o", "json")
	line.expectOutput(0, server, "", "describe", "connection", id)

	short := strings.ToUpper(id[:8])
	line.expectOutput(0, id, "", "get", "connection", short)
	line.expectOutput(2, "can only be used with connections", "", "get", "nodes", "--user", "ana@example.com")

	line.expectOutput(2, "--reason is required", "", "delete", "connection", id)
	line.expectOutput(0, "confirmed by plant-1 and eu-west-1", "", "delete", "connection", short,
		"--reason", "the press is serviced")
	select {
	case err := <-ended:
		if !strings.Contains(err.Error(), "ended by an administrator: the press is serviced") {
			t.Errorf("the user's connection ended with %v, want the administrator's reason", err)
		}
	case <-time.After(nodetest.Patience):
		t.Fatal("the connection is still open after delete connection, want it closed")
	}

	line.expectOutput(1, "no connection "+id, "", "delete", "connection", id, "--reason", "again")
	line.eventually([]string{"connection.end", "admin/", id}, "query", "audit", "--kind", "admin", "-o", "json")
	line.eventually([]string{"ended by admin/", "the press is serviced"}, "query", "audit", "--request", id, "-o", "json")
	line.eventually([]string{"action=connection.end"}, "query", "audit", id[:8])
	line.eventually([]string{"ana@example.com was allowed", "action=connection.end"},
		"query", "audit", "--request", id)
	line.eventually([]string{"ana@example.com", "press"}, "explain", short)

	// The private proxy enforces an idle timeout, and its reason reaches the user through the public proxy.
	const idle = "ended by the idle timeout after 1 second of inactivity"
	unused, resp, err := websocket.Dial(t.Context(), eu.URL(nodetest.EchoHost, "/.iapmesh/tcp/"+port),
		&websocket.DialOptions{HTTPClient: client})
	if err != nil {
		t.Fatal(err)
	}
	defer unused.CloseNow()
	id = resp.Header.Get("X-Request-Id")

	mesh.Apply(route + ", idle_timeout: 1s}")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for err == nil { // skip keep-alives
		_, _, err = unused.Read(ctx)
	}
	if !strings.Contains(err.Error(), idle) {
		t.Errorf("the idle connection ended with %v, want the idle timeout as the reason", err)
	}
	line.eventually([]string{"later, the connection was " + idle}, "query", "audit", "--request", id)
	line.eventually([]string{"the connection was " + idle}, "explain", id)

	plant.Stop()
	line.expectOutput(1, "no response from plant-1 (plant)", "", "get", "connections")
}
