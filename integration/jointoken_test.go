package integration_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func TestRejectedJoinsDoNotConsumeRateLimitOfValidNodes(t *testing.T) {
	t.Parallel()
	loopback.Require(t, "127.0.2.1")
	mesh, platform := nodetest.Start(t, "eu-west"), platformtest.Start(t)
	secret := mesh.NewSecret()
	rule := mesh.Issue("pods", secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) {
		r.PublicKey, r.TokenPublicKey = nil, r.PublicKey
		r.TokenRule = &iapmeshv1.TokenRule{Issuer: platform.URL, Keys: platform.Keys(),
			Claims: []*iapmeshv1.TokenClaim{{Name: "sub", Values: []string{platformtest.Subject}}}}
	}).TokenRule

	// Each join comes from its own source address, and gives up when it hits a rate limit.
	join := func(source int, token string) (limited bool, err error) {
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
		defer cancel()
		from := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 2, byte(source))}}
		r := newJoin(secret, fmt.Sprint("pod-", source), "eu-west", token)
		r.Addresses = []string{mesh.In("eu-west").API()}
		r.Pinned = func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, NetDial: from.DialContext} }
		r.Logger = slog.New(slog.NewTextHandler(onLimit(func() {
			limited = true
			cancel()
		}), nil))
		_, err = enroll.Join(ctx, r)
		return limited, err
	}

	used := platform.Pod(rule.Audience, mesh.Now(), nil)
	if _, err := join(1, used); err != nil {
		t.Fatal(err)
	}

	var strangers sync.WaitGroup
	for i := range 120 { // more than a key's burst, both without a token and with a used token
		strangers.Go(func() {
			if _, err := join(10+i, []string{"", used}[i%2]); err == nil {
				t.Error("a join without a fresh token succeeded, want it refused")
			}
		})
	}
	strangers.Wait()

	for i := range 5 {
		if limited, err := join(2+i, platform.Pod(rule.Audience, mesh.Now(), nil)); limited || err != nil {
			t.Errorf("join with a valid token: rate-limited = %v, error = %v; want success without a rate limit", limited, err)
		}
	}
}

// onLimit is a log writer that calls the function when a join logs that it has hit a rate limit.
type onLimit func()

func (f onLimit) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte("too many attempts: wait")) {
		f()
	}
	return len(line), nil
}

func TestJoinThroughEntranceRequiresTokenAndAllowedAddress(t *testing.T) {
	t.Parallel()
	loopback.Require(t, "127.0.0.9")
	mesh, platform := nodetest.Start(t, "eu-west"), platformtest.Start(t)
	eu, front := mesh.In("eu-west"), mesh.AddNode("front", "proxy")
	balance, name := behindBalancer(front), front.Config().Listen.Proxy
	mesh.Apply(scenario.WithEntrance(mesh, name))

	secret := mesh.NewSecret().AsPublic()
	rule := mesh.Issue("plant", secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) {
		r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{"plant"}, "echo"
		r.SourceCidrs = []string{"203.0.113.0/24", "127.0.0.1/32"}
		r.PublicKey, r.TokenPublicKey = nil, r.PublicKey
		r.TokenRule = &iapmeshv1.TokenRule{Issuer: platform.URL, Keys: platform.Keys(),
			Claims: []*iapmeshv1.TokenClaim{{Name: "sub", Values: []string{platformtest.Subject}}}}
	}).TokenRule

	join := func(from, token string) error {
		client, err := entrance.NewClient(entrance.ClientConfig{Address: name,
			NetDial: func(context.Context, string, string) (net.Conn, error) { return balance(from) }})
		if err != nil {
			t.Fatal(err)
		}
		r := newJoin(secret, "plant-0", "plant", token)
		r.Addresses, r.Advertise = []string{name}, &iapmeshv1.Addresses{DialOut: true}
		r.Pinned = func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, Via: client.Dial} }
		_, err = enroll.Join(t.Context(), r)
		return err
	}

	token := platform.Pod(rule.Audience, mesh.Now(), nil)
	for _, tc := range []struct{ from, token, says string }{
		{"203.0.113.7", "", "token"},
		{"203.0.113.7", platform.Pod("another", mesh.Now(), nil), "audience"},
		{"198.51.100.7", token, "source_cidrs: 198.51.100.7"},
		{"203.0.113.7", token, ""}, // the previous refusal must not have used up the token
	} {
		err := join(tc.from, tc.token)
		got := fmt.Sprint(err)
		if (err == nil) != (tc.says == "") || !strings.Contains(got, tc.says) {
			t.Errorf("join from %s: got error %v, want one that contains %q (success if that is empty)", tc.from, err, tc.says)
		}
	}

	dir := t.TempDir()
	key, tokenFile := nodetest.Key{File: filepath.Join(dir, "key")}, filepath.Join(dir, "token")
	if err := errors.Join(os.WriteFile(key.File, []byte(secret.String()), 0o600),
		os.WriteFile(tokenFile, []byte(platform.Pod(rule.Audience, mesh.Now(), nil)), 0o600)); err != nil {
		t.Fatal(err)
	}

	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: key, Token: node.JoinToken{File: tokenFile},
		DialOut: true, Entrance: eu.Config().Listen.Proxy})
	eu.EventuallyServes(eu.SignIn("ana@example.com"))
	if record := plant.Node().String(); !strings.Contains(record, platformtest.Subject) {
		t.Errorf("node record = %s, want it to name the token's subject", record)
	}
}

// newJoin returns the join request of a new proxy that presents a token.
func newJoin(secret keyring.ProvisioningSecret, name, region, token string) enroll.Request {
	_, nodeKey, _ := ed25519.GenerateKey(nil)
	_, sessionKey, _ := ed25519.GenerateKey(nil)
	sealing, _ := seal.GenerateSealingKey()
	r := enroll.Request{Secret: secret, NodeKey: nodeKey, SessionKey: sessionKey, SealingKey: sealing.PublicKey(),
		Name: name, Region: region, Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
		RetryEvery: 50 * time.Millisecond, Logger: slog.New(slog.DiscardHandler),
		Token: func(context.Context) (string, error) { return token, nil }}
	rand.Read(r.JoinID[:])
	return r
}
