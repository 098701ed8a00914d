package integration_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

// awaitDoctorCause runs doctor until it has a finding with this text.
func awaitDoctorCause(t *testing.T, mesh *nodetest.Mesh, text string) {
	t.Helper()
	mesh.Eventually("doctor says: "+text, func() bool {
		return slices.ContainsFunc(diagnose(t, mesh), func(c *iapmeshv1.Check) bool {
			return c.Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING && strings.Contains(c.Cause, text)
		})
	})
}

func TestUnusableJoinKeyCausesWarning(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	key := mesh.IssueKey("fleet", nil)
	mesh.AddNodeWith("px", nodetest.NodeOptions{Key: key, Probes: true})
	dead := "join_key a replacement could not join with join.key (" + key.File + ")"

	successor := mesh.RotateKey(key.ID)
	mesh.Drift(2 * time.Minute) // beyond the allowance for clock skew
	awaitWarnings(t, mesh, dead)

	must.Do(t, os.Rename(successor.File, key.File))
	awaitWarnings(t, mesh)

	mesh.RevokeKey(successor.ID, iapmeshv1.Cascade_CASCADE_KEEP)
	awaitWarnings(t, mesh, dead)

	must.Do(t, os.Remove(key.File))
	awaitWarnings(t, mesh)
}

func TestDoctorFindsStaleJoinAddresses(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	front := mesh.AddNode("front", "proxy")
	proxy := mesh.AddNodeWith("px", nodetest.NodeOptions{Key: mesh.IssueKey("fleet", nil), Probes: true})

	proxy.Stop()
	unused := nodetest.Addresses(t)()
	proxy.Configure(func(c *node.Config) { c.Join.Addresses = []string{unused, front.Config().Listen.Mesh} })
	proxy.Start()
	proxy.AwaitReady()

	front.Stop()
	awaitDoctorCause(t, mesh, "no node of the mesh responds at the join.addresses")

	// One working address is enough, even if it is not a control node's.
	front.Start()
	mesh.Eventually("doctor has checked the proxy, and finds nothing about its key", func() bool {
		checks := fmt.Sprint(diagnose(t, mesh))
		return strings.Contains(checks, "px/px-1") && !strings.Contains(checks, "a replacement could not")
	})
}

func TestJoinDryRunChecksTokenWithoutUsingKey(t *testing.T) {
	t.Parallel()
	mesh, platform := nodetest.Start(t, "eu-west"), platformtest.Start(t)
	secret := mesh.NewSecret().AsPublic()
	audience := mesh.Issue("pods", secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) {
		r.PublicKey, r.TokenPublicKey, r.MaxActive = nil, r.PublicKey, 1
		r.TokenRule = &iapmeshv1.TokenRule{Issuer: platform.URL, Keys: platform.Keys(),
			Claims: []*iapmeshv1.TokenClaim{{Name: "sub", Values: []string{platformtest.Subject}}}}
	}).TokenRule.Audience

	keyFile, tokenFile := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "token")
	write := func(file, text string) {
		must.Do(t, os.WriteFile(file+".new", []byte(text), 0o600))
		must.Do(t, os.Rename(file+".new", file))
	}
	spent, unused := platform.Pod(audience, mesh.Now(), nil), platform.Pod(audience, mesh.Now(), nil)
	expired := platform.Pod(audience, mesh.Now().Add(-2*time.Hour), nil)
	write(keyFile, secret.String())
	write(tokenFile, spent)
	mesh.AddNodeWith("pod", nodetest.NodeOptions{Key: nodetest.Key{File: keyFile}, Probes: true,
		Token: node.JoinToken{File: tokenFile}})

	// The key's token rule has a copy of the platform's signing key, which is now replaced, so new tokens fail
	// the dry run. Older tokens must cause no warning, whether they are spent, expired, or unused while
	// max_active is reached.
	platform.ReplaceKey()
	for _, harmless := range []string{unused, spent, expired} {
		write(tokenFile, platform.Pod(audience, mesh.Now(), nil))
		awaitDoctorCause(t, mesh, "the token is not from the issuer")
		awaitWarnings(t, mesh, "join_key the mesh refuses a dry run")

		write(tokenFile, harmless)
		awaitWarnings(t, mesh)
	}

	// This join is recorded after anything that the dry runs might have recorded.
	mesh.AddNode("last", "proxy")
	var joins []*iapmeshv1.QueryResponse
	mesh.Eventually("the last join is stored", func() bool {
		joins = mesh.Records(&iapmeshv1.QueryRequest{Kind: "join"})
		return slices.ContainsFunc(joins,
			func(r *iapmeshv1.QueryResponse) bool { return strings.Contains(string(r.Record), `"last`) })
	})
	for _, r := range joins {
		if strings.Contains(string(r.Record), "refused") {
			t.Errorf("a refused dry run is in the audit log, want none: %s", r.Record)
		}
	}
	if uses := mesh.Key(secret.ID()).Key.Uses; uses != 1 {
		t.Errorf("uses of the key = %d, want 1: dry runs must not count", uses)
	}
}

func TestFailingJoinTokenCommandCausesWarning(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNodeWith("px", nodetest.NodeOptions{Key: mesh.IssueKey("fleet", nil), Probes: true})

	proxy.Stop()
	proxy.Configure(func(c *node.Config) { c.Join.Token.Command = []string{"false"} })
	proxy.Start()
	awaitWarnings(t, mesh, "join_key join.token.command fails")
}

func TestVaultSealProblemsCauseWarningThatRestartWouldFail(t *testing.T) {
	vault := new(fakeVaultTransit)
	var left, renewals atomic.Int64
	left.Store(3600)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/v1/auth/token/lookup-self":
			fmt.Fprintf(w, `{"data":{"ttl":%d,"creation_ttl":3600,"renewable":true}}`, left.Load())
		case "/v1/auth/token/renew-self":
			renewals.Add(1)
			fmt.Fprintf(w, `{"auth":{"lease_duration":%d}}`, left.Load())
		default:
			vault.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(server.Close)
	t.Setenv("VAULT_SERVER_URL", server.URL)
	t.Setenv("VAULT_AGENT_ADDR", "")
	t.Setenv("VAULT_SERVER_TOKEN", "hvs.test")

	spare := filepath.Join(t.TempDir(), "spare.key")
	mesh := nodetest.StartWith(t, func(c *node.Config) {
		c.Seal = []string{"hashivault://mesh", seal.KeyFileURL(spare)}
	}, "eu-west")
	home := mesh.In("eu-west")
	mesh.Eventually("the token is renewed", func() bool { return renewals.Load() > 0 })

	// The emergency key is stored elsewhere, and the token is close to its maximum lifetime.
	must.Do(t, os.Rename(spare, spare+".away"))
	left.Store(600)
	home.RestartWithProbes()
	awaitWarnings(t, mesh, "restart the Vault token could not be renewed beyond")

	vault.failWithStatus(http.StatusForbidden)
	awaitDoctorCause(t, mesh, "none of the key providers can unseal it")
	awaitWarnings(t, mesh, "restart hashivault://mesh")

	must.Do(t, os.Rename(spare+".away", spare))
	awaitWarnings(t, mesh)
}
