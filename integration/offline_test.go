package integration_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"golang.org/x/oauth2"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/offlinetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func tryLogin(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region, term *offlinetest.Terminal, user string) error {
	term.Browser = mesh.Browser()
	return term.Login(t.Context(), r.URL(nodetest.SignInHost, ""), user, mesh.Password(user))
}

func loginCLI(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region, user string) *offlinetest.Terminal {
	t.Helper()
	term := &offlinetest.Terminal{}
	mesh.Eventually("a login of "+user, func() bool { return tryLogin(t, mesh, r, term, user) == nil })
	return term
}

// terminalStatus gets a new token for the CLI and sends a request with it. It returns the status of the
// first step that is refused, or 200.
func terminalStatus(t *testing.T, term *offlinetest.Terminal, r *nodetest.Region, host string) int {
	token, err := term.Token(t.Context(), r.URL(host, ""))
	if err != nil {
		var status offlinetest.StatusError
		errors.As(err, &status)
		return int(status)
	}
	return r.Status(token, host, "/whoami")
}

func awaitTerminalStatus(t *testing.T, mesh *nodetest.Mesh, term *offlinetest.Terminal, r *nodetest.Region, want int) {
	t.Helper()
	mesh.Eventually(fmt.Sprintf("status %d for the CLI at %s", want, r.Name), func() bool {
		return terminalStatus(t, term, r, nodetest.EchoHost) == want
	})
}

// addOutageService creates a Service with a key, and returns a function that reports whether the Service
// can get a request served with a new token.
func addOutageService(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region) func() bool {
	mesh.Apply("kind: Service\nname: ci\n")
	secret := mesh.NewSecret()
	mesh.Issue("", secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) {
		r.Service, r.Grants, r.MaxUses, r.RouteSelector = "ci", nil, nil, "echo"
	})

	works := func() bool {
		token, err := service.SignToken(secret, nodetest.EchoHost, mesh.Now(), mesh.Now().Add(time.Hour))
		if err != nil {
			t.Fatal(err)
		}
		return mesh.Program("ci", token).Poll(r, nodetest.EchoHost, "/whoami") == http.StatusOK
	}
	mesh.Eventually("the proxy knows the service's key", works)
	return works
}

// documentedOutages parses the table in docs/availability.md. For each kind of client, it returns whether
// the client works in each outage.
func documentedOutages(t *testing.T) map[string][]bool {
	text, err := os.ReadFile("../docs/availability.md")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(text), "| Client | No leader | Identity provider down | Both |\n|---|---|---|---|\n")
	table, _, _ = strings.Cut(table, "\n\n")

	rows := map[string][]bool{}
	for line := range strings.Lines(table) {
		cells := strings.Split(strings.Trim(line, "| \n"), " | ")
		for _, cell := range cells[1:] {
			rows[cells[0]] = append(rows[cells[0]], strings.HasPrefix(cell, "yes"))
		}
	}
	return rows
}

func beginOutage(mesh *nodetest.Mesh, outage string) {
	mesh.ProviderDown(outage != "no leader")
	if outage != "provider down" {
		mesh.In("eu-west").Stop()
	}
}

// idleBeforeOutage returns a function that reports whether a CLI login that is overdue for a recheck works
// during the outage. It starts its own mesh, because no user can sign in once the nodes' clocks are an hour
// ahead of the provider's clock.
func idleBeforeOutage(t *testing.T, outage string) func() bool {
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("us-east", "proxy")
	term := loginCLI(t, mesh, proxy, "ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)

	mesh.Drift(62 * time.Minute)
	scenario.AwaitFreshViews(mesh, proxy)
	beginOutage(mesh, outage)

	return func() bool { return terminalStatus(t, term, proxy, nodetest.EchoHost) == http.StatusOK }
}

func TestClientAvailabilityDuringOutagesMatchesDocs(t *testing.T) {
	t.Parallel()
	for column, outage := range []string{"no leader", "provider down", "both"} {
		t.Run(outage, func(t *testing.T) {
			t.Parallel()
			const ana = "ana@example.com"
			mesh := nodetest.Start(t, "eu-west")
			proxy := mesh.AddNode("us-east", "proxy")
			server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Content-Type", "application/json")
				fmt.Fprint(w, `{"jsonrpc":"2.0","id":1,"result":{}}`)
			}))
			mesh.Apply(fmt.Sprintf("{kind: Route, name: mcp, hosts: [%s], path: /mcp, mcp: {}, identity_providers: [dev], "+
				"allow: [{authenticated: true}], upstreams: [{url: %q, ca: %q}]}", nodetest.EchoHost, server.URL, mesh.CertPEM()))

			serviceWorks := addOutageService(t, mesh, proxy)
			idle, stream := proxy.SignIn(ana), proxy.Events(proxy.SignIn(ana))
			term, legacy := loginCLI(t, mesh, proxy, ana), loginCLI(t, mesh, proxy, ana)
			legacy.Legacy = true
			mcp := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
			code := mcp.authorize(proxy)
			tokens := mcp.requireTokens("the code", func() (*oauth2.Token, error) { return mcp.redeem(proxy, code) })
			scenario.AwaitEmptyOutbox(mesh, proxy)

			rows := documentedOutages(t)
			check := func(client string, works func() bool) {
				t.Helper()
				switch row := rows[client]; {
				case row == nil:
					t.Errorf("the table in docs/availability.md has no row %q", client)
				case row[column]:
					mesh.Eventually(client+" works", works)
				case works():
					t.Errorf("%s works during the outage, but docs/availability.md says that it does not", client)
				}
				delete(rows, client)
			}

			beginOutage(mesh, outage)
			check("a new sign-in in a browser", func() bool {
				resp, err := mesh.Browser().SignIn(t.Context(), proxy.URL(nodetest.EchoHost, "/whoami"), ana, mesh.Password(ana))
				return err == nil && resp.StatusCode == http.StatusOK
			})
			check("a new `iapmesh login`", func() bool {
				fresh := &offlinetest.Terminal{}
				return tryLogin(t, mesh, proxy, fresh, ana) == nil &&
					terminalStatus(t, fresh, proxy, nodetest.EchoHost) == http.StatusOK
			})
			check("an MCP client with a valid access token", func() bool {
				resp, _ := mcp.call(proxy, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
				return resp.StatusCode == http.StatusOK
			})

			for _, minutes := range []int{50, 10, 10} { // all tokens expire
				mesh.Drift(time.Duration(minutes) * time.Minute)
				proxy.Sweep()
			}
			check("a service", serviceWorks)
			check("a signed-in browser, on a host that it has used", func() bool {
				return idle.Poll(proxy, nodetest.EchoHost, "/whoami") == http.StatusOK
			})
			check("`iapmesh token` and `connect`, ssh and kubectl, on any host", func() bool {
				return terminalStatus(t, term, proxy, nodetest.EchoHost) == http.StatusOK
			})
			check("an older CLI that needs a new token", func() bool {
				return terminalStatus(t, legacy, proxy, nodetest.EchoHost) == http.StatusOK
			})
			check("an MCP client that refreshes its token", func() bool {
				_, err := mcp.refresh(proxy, tokens)
				return err == nil
			})
			check("an open tunnel, WebSocket or stream", func() bool {
				select {
				case <-stream:
					return false
				default:
					return true
				}
			})
			check("a browser or CLI that was idle for `session.recheck` before the outage", idleBeforeOutage(t, outage))

			for client := range rows {
				t.Errorf("the row %q in docs/availability.md has no check in this test", client)
			}
		})
	}
}

// confirmationOf returns the time, in Unix seconds, at which the identity provider last confirmed the
// sign-in that a signed statement describes.
func confirmationOf(t *testing.T, statement string) int64 {
	t.Helper()
	token, err := jwt.ParseSigned(statement, []jose.SignatureAlgorithm{jose.EdDSA})
	if err != nil {
		t.Fatal(err)
	}

	var claims struct {
		Checked int64 `json:"checked"`
	}
	if err := token.UnsafeClaimsWithoutVerification(&claims); err != nil {
		t.Fatal(err)
	}
	return claims.Checked
}

func TestSessionsGetSameLeaderOutageGracePeriodAtEveryProxy(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	mesh.Apply(strings.Replace(mesh.Configuration(), "groups: [dev/finance]", "authenticated: true", 1))
	proxies := []*nodetest.Region{mesh.AddNode("us-east", "proxy"), mesh.AddNode("ap-south", "proxy")}
	term, browser := loginCLI(t, mesh, proxies[0], "ana@example.com"), proxies[0].SignIn("ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxies[0])

	// The provider confirms the CLI's sign-in again after 50 minutes.
	mesh.Drift(50 * time.Minute)
	first := confirmationOf(t, term.Statement)
	mesh.Eventually("the CLI has a statement with a newer confirmation", func() bool {
		mesh.Drift(time.Second) // a proxy remembers a failed or unchecked renewal for a while
		return terminalStatus(t, term, proxies[1], nodetest.EchoHost) == http.StatusOK &&
			confirmationOf(t, term.Statement) > first
	})
	scenario.AwaitFreshViews(mesh, proxies...)
	mesh.In("eu-west").Stop()

	for _, r := range proxies {
		mesh.Drift(70 * time.Minute)
		awaitTerminalStatus(t, mesh, term, r, http.StatusOK)
		r.Serves(browser, http.StatusOK)
	}

	token, err := term.Token(t.Context(), proxies[0].URL(nodetest.FinanceHost, ""))
	if got := mesh.Program("ana", token).Poll(proxies[0], nodetest.FinanceHost, "/"); err != nil || got != http.StatusServiceUnavailable {
		t.Errorf("route with max_staleness during the outage: got status %d and token error %v, want 503 and no error",
			got, err)
	}

	proxies[0].Stop()
	proxies[0].Start()
	mesh.Drift(115 * time.Minute) // over five hours after the browser's confirmation
	awaitTerminalStatus(t, mesh, term, proxies[0], http.StatusOK)
	proxies[0].Serves(browser, http.StatusUnauthorized)

	mesh.Drift(2 * time.Hour)
	awaitTerminalStatus(t, mesh, term, proxies[1], http.StatusServiceUnavailable)
}

func TestCLILoginAtPartitionedProxyIsValidAtOtherNodes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	mesh.Cut(proxy.Name)
	ana, bob := loginCLI(t, mesh, proxy, "ana@example.com"), loginCLI(t, mesh, proxy, "bob@example.com")
	awaitTerminalStatus(t, mesh, ana, leader, http.StatusOK)

	deactivateAna(t, leader)
	mesh.Drift(2 * time.Minute)
	awaitTerminalStatus(t, mesh, ana, leader, http.StatusUnauthorized)
	awaitTerminalStatus(t, mesh, bob, leader, http.StatusOK)

	mesh.Heal(proxy.Name)
	scenario.AwaitEmptyOutbox(mesh, proxy)
	mesh.Drift(6 * time.Hour)
	awaitTerminalStatus(t, mesh, bob, leader, http.StatusOK)
}

func TestLeaderRefusesPartitionedProxyTokenForEndedSession(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	term := loginCLI(t, mesh, leader, "ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, leader)

	mesh.Cut(proxy.Name)
	mesh.DisableAccount("ana@example.com")
	mesh.Drift(2 * time.Hour)
	awaitTerminalStatus(t, mesh, term, leader, http.StatusUnauthorized)

	token, err := term.Token(t.Context(), proxy.URL(nodetest.EchoHost, ""))
	if got := leader.Status(token, nodetest.EchoHost, "/whoami"); err != nil || got != http.StatusUnauthorized {
		t.Errorf("token from the cut-off proxy at the leader: got status %d and token error %v, want 401 and no error",
			got, err)
	}
}

func TestRevokingSigningKeyEndsSignInFromPartitionedProxy(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, proxy := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	bystander := mesh.AddNode("ap-south", "proxy")
	mesh.Cut(proxy.Name)
	ana := proxy.SignIn("ana@example.com")
	mesh.Drift(70 * time.Minute)
	mesh.Eventually("the leader's node has renewed Ana's session", func() bool {
		mesh.Drift(time.Second) // a proxy remembers a failed renewal for a while
		return ana.Poll(leader, nodetest.EchoHost, "/whoami") == http.StatusOK
	})

	var revoked revision.Revision
	for _, k := range mesh.SigningKeys() {
		if k.Key.Node != proxy.NodeID() {
			continue
		}
		err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			resp, err := iapmeshv1.NewRevocationServiceClient(conn).Revoke(ctx, &iapmeshv1.RevokeRequest{
				Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, Value: k.Key.Kid}, o...)
			revoked = state.RevisionOf(resp.GetRollout().GetRevision())
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}

	mesh.Eventually("the other proxy knows the revocation", func() bool {
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetNodes(), func(n *iapmeshv1.NodeStatus) bool {
			return n.Node.Id == bystander.NodeID() && !state.RevisionOf(n.GetReport().GetRevision()).Before(revoked)
		})
	})
	mesh.Cut(bystander.Name)
	mesh.Drift(20 * time.Minute)
	bystander.Serves(ana, http.StatusUnauthorized) // this proxy must refuse the session without a leader
	leader.Serves(ana, http.StatusUnauthorized)
}

func TestIdleSessionGets503WithoutLeaderAndWorksAgainAfterHeal(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("us-east", "proxy")
	ana := proxy.SignIn("ana@example.com")
	scenario.AwaitEmptyOutbox(mesh, proxy)
	mesh.Drift(62 * time.Minute)
	scenario.AwaitFreshViews(mesh, proxy)

	mesh.Cut(proxy.Name)
	proxy.Serves(ana, http.StatusServiceUnavailable)

	mesh.Heal(proxy.Name)
	mesh.Eventually("the browser is served again with the same cookies", func() bool {
		return ana.Poll(proxy, nodetest.EchoHost, "/whoami") == http.StatusOK
	})
}
