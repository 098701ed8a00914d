package integration_test

import (
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	cryptossh "golang.org/x/crypto/ssh"
	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestPrivateProxyServesOnlyItsRoutesAndHoldsOnlyItsSecrets(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	here, key := mesh.In("eu-west"), mesh.IssuePrivateKey("plant", "echo*")

	if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		_, err := iapmeshv1.NewRegionSecretServiceClient(conn).SetRegionSecret(ctx,
			&iapmeshv1.SetRegionSecretRequest{Value: []byte("the token of the plant"),
				Secret: &iapmeshv1.RegionSecret{Name: "token", Region: "plant", RouteSelector: "echo*"}}, opts...)
		return err
	}); err != nil {
		t.Fatal(err)
	}

	mesh.Apply(strings.Replace(strings.Replace(mesh.Configuration(), "max_staleness: 3s\n", "", 1),
		"upstreams: [{", "secret_headers: {X-Token: token}\nupstreams: [{region: plant, ", 1) + `---
kind: Route
name: echo-ssh
hosts: [ssh.localhost]
identity_providers: [dev]
ssh: {accounts: [deploy]}
upstreams:
  - url: ssh://127.0.0.1:1
    region: plant
    host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl
`)

	bob := here.SignInAt("bob@example.com", nodetest.FinanceHost)
	awaitStatus := func(when, host string, status int) {
		t.Helper()
		mesh.Eventually(when+": "+host+" answers "+http.StatusText(status), func() bool {
			return bob.Poll(here, host, "/whoami") == status
		})
	}
	bob.Visit(here, nodetest.EchoHost, "/")
	awaitStatus("before the first node", nodetest.EchoHost, http.StatusBadGateway)

	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: mesh.RotateKey(key.ID)})
	awaitStatus("with a node", nodetest.EchoHost, http.StatusOK)
	echo := here.Verifies(bob)
	if got := http.Header(echo.Headers).Get("X-Token"); echo.ServedBy != "plant" || got != "the token of the plant" {
		t.Errorf("the application got the secret %q from region %s, want the plant's token from region plant",
			got, echo.ServedBy)
	}

	t.Log("a stream through the private proxy outlives its session token")
	mesh.Eventually("the leader lists Bob as signed in", func() bool { return len(mesh.SignedIn()) == 1 })
	stream := here.Events(bob)
	for range 12 { // advance in short steps, so that a failed renewal is retried in time
		mesh.Drift(10 * time.Minute)
		here.Sweep()
		plant.Sweep()
		here.Serves(bob, http.StatusOK)
	}

	select {
	case <-stream:
		t.Error("the stream ended, want it to stay open across session renewals")
	default:
	}

	ssh := mesh.SSHCA("echo-ssh")

	t.Log("the private proxy's data directory and seal decrypt only the secrets of its own region")
	plant.Stop()
	mesh.OutlastSilence()
	loot := stealDataDir(t, plant)
	replica, err := loot.replicaIn(loot.config.DataDir, loot.sealer)
	if err != nil {
		t.Fatal(err)
	}

	loot.wantState(replica)
	if err := replica.Close(); err != nil {
		t.Errorf("close the stolen replica: %v", err)
	}
	loot.checkSearchesFor("secret assert/plant/echo*/user-token", "secret assert/plant/echo*/affinity")

	for _, name := range slices.Sorted(maps.Keys(loot.wanted)) {
		if strings.HasPrefix(name, "secret ") && !strings.HasPrefix(name, "secret assert/plant/echo*/") {
			t.Errorf("the private proxy's disk reveals the %s, want only the secrets of its own region and routes", name)
		}
	}
	loot.checkNoSecretsReadable()

	for what, public := range map[string]string{"host key": ssh.HostKey, "CA": ssh.TrustedUserCaKeys} {
		if !slices.ContainsFunc(slices.Collect(maps.Values(loot.wanted)), func(seed []byte) bool {
			if len(seed) != ed25519.SeedSize {
				return false
			}
			key, err := cryptossh.NewPublicKey(ed25519.NewKeyFromSeed(seed).Public())
			return err == nil && strings.Contains(public, base64.StdEncoding.EncodeToString(key.Marshal()))
		}) {
			t.Errorf("the private proxy's disk lacks the private key of the SSH %s, which its route needs", what)
		}
	}

	t.Log("revoking the private proxy stops session renewals only on its own hosts")
	mesh.RevokeNode("plant-1")
	mesh.Drift(70 * time.Minute)
	awaitStatus("after the revocation", nodetest.EchoHost, http.StatusUnauthorized)
	awaitStatus("after the revocation", nodetest.FinanceHost, http.StatusOK)
}
