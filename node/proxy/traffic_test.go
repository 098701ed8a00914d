package proxy_test

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	loginprobe "github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// scriptedLogin is a fake gateway. It reads one line with an account and the outcome that the login should
// have, such as "reader fails".
func scriptedLogin(s *gateway.Stream) error {
	line, _ := bufio.NewReader(s.Client).ReadString('\n')
	account, step, _ := strings.Cut(strings.TrimSpace(line), " ")
	if account == "" {
		return errors.New("the client sent no account")
	}
	if err := s.Permit.Authorize(policy.Operation{Account: account}); err != nil {
		return err
	}

	s.Logins = nil // the test needs no probes
	switch step {
	case "works":
		s.LoggedIn(account, "")
	case "fails":
		s.LoginFailed(account, "", loginprobe.Harmless)
		return io.EOF
	}
	return errors.New(step)
}

func TestTrafficStatsCountEachGatewayLoginOnce(t *testing.T) {
	t.Parallel()

	for name, far := range map[string][]string{"one region": nil, "across regions": {"us-1"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			both := newFarMesh(t, options{}, far...)
			proxies := append(both.far, both.near)
			reader := traffic.Reader{Ask: func(
				_ context.Context, n *keyring.Node, req *iapmeshv1.GetNodeTrafficRequest,
			) (*iapmeshv1.GetNodeTrafficResponse, error) {
				i, err := strconv.Atoi(n.Name)
				return proxies[i].Traffic(req), err
			}}
			for i, p := range proxies {
				p.SetGateway("postgres", scriptedLogin)
				reader.Nodes = append(reader.Nodes, &keyring.Node{Name: strconv.Itoa(i), State: keyring.NodeActive,
					Roles: []keyring.Role{keyring.RoleProxy}})
			}
			mesh := tcpMesh{both.testMesh, listenTCP(t, func(c net.Conn) { _, _ = io.Copy(c, c) })}
			mesh.apply(mesh.yaml(gatewayYAML))

			for _, line := range []string{"", "reader works", "reader fails", "reader has no secret", "owner"} {
				ws := mesh.logIn(mesh.ana(), line)
				readTunnel(t, ws, "")
				_ = ws.CloseNow()
			}

			reader.Window.Until = mesh.awaitRecords(audit.KindDecision, 0)[0].Time.Add(30 * time.Minute)
			waittest.Eventually(mesh.t, "5 requests, 2 errors and 1 refusal are counted", func() bool {
				routes, _ := reader.Totals(t.Context(), func(string) bool { return true })
				c := routes["db"]
				return c != nil && c.Requests == 5 && c.Errors == 2 && c.Refused == 1
			})
		})
	}
}
