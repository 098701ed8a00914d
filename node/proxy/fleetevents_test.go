package proxy_test

import (
	"io"
	"net"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestFleetCommandRecordNamesServerAndAccount(t *testing.T) {
	t.Parallel()
	two := newFarMesh(t, options{}, "us")
	two.near.SetGateway("ssh", func(s *gateway.Stream) error {
		if err := s.Permit.Authorize(policy.Operation{Account: "deploy"}); err != nil {
			return err
		}
		if err := recording.New(s.Permit).Event("command", map[string]string{"command": "uptime"}); err != nil {
			return err
		}
		_, err := io.Copy(io.Discard, s.Client)
		return err
	})

	port := listenTCP(t, func(c net.Conn) { _, _ = io.Copy(io.Discard, c) })
	mesh := fleetMesh{tcpMesh: tcpMesh{two.testMesh, port}}
	mesh.apply(mesh.yaml(fleetYAML + fleetServer("*", "eu-west")))

	ws, refusal := mesh.open("web-5", mesh.ana(), "deploy")
	if ws == nil {
		t.Fatalf("the proxy refused the tunnel with the code %s", refusal)
	}
	defer ws.CloseNow()

	var command audit.Record
	waittest.Eventually(mesh.t, "the command is recorded", func() bool {
		for _, r := range mesh.awaitRecords(audit.KindOutcome, 1) {
			if r.IsEvent() {
				command = r
			}
		}
		return command.IsEvent()
	})

	if command.Detail["account"] != "deploy" || command.Detail["server"] != "web-5" ||
		command.SourceIP == "" || command.Host != "web-5.ssh.example.com:"+mesh.port {
		t.Errorf("command record = %+v, want account deploy, server web-5, a source IP and the server's host", command)
	}
}
