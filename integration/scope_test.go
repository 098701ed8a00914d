package integration_test

import (
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// thief has a node's whole data directory, including its seal key, and can sign sessions as that node.
type thief struct {
	key ed25519.PrivateKey
	kid string
}

func takeOver(t *testing.T, dataDir string) thief {
	t.Helper()
	sealer, err := seal.Open(t.Context(), dataDir, nil)
	if err != nil {
		t.Fatal(err)
	}

	sealed, err := os.ReadFile(filepath.Join(dataDir, "keys.sealed"))
	if err != nil {
		t.Fatal(err)
	}
	plain, err := sealer.Open(sealed, []byte("iapmesh/node-keys/v1"))
	if err != nil {
		t.Fatal(err)
	}

	var keys struct {
		Session []byte `json:"session"`
	}
	if err := json.Unmarshal(plain, &keys); err != nil {
		t.Fatal(err)
	}
	key := ed25519.NewKeyFromSeed(keys.Session)
	return thief{key, keyring.SigningKID(keyring.SigningSession, key.Public().(ed25519.PublicKey))}
}

// forge signs a session at the given revision, for a subject in the group dev/finance. The session is not
// tied to a host.
func (th thief) forge(t *testing.T, subject string, at *iapmeshv1.Revision) string {
	t.Helper()
	rev := fmt.Sprintf("%d.%d", at.Epoch, at.Index)

	part := func(v any) string {
		data, err := json.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}
		return base64.RawURLEncoding.EncodeToString(data)
	}

	now := time.Now()
	signed := part(map[string]string{"alg": "EdDSA", "typ": "iapmesh-session+jwt", "kid": th.kid, "krev": rev}) +
		"." + part(map[string]any{
		"iss": "https://" + nodetest.SignInHost, "aud": "session", "iat": now.Unix(),
		"exp": now.Add(10 * time.Minute).Unix(),
		"sub": subject, "email": "bob@example.com", "groups": []string{"dev/finance"}, "sid": "FORGED",
		"auth_time": now.Unix(), "rev": rev,
	})
	return signed + "." + base64.RawURLEncoding.EncodeToString(ed25519.Sign(th.key, []byte(signed)))
}

// A node that joined with a key for some routes is trusted only for those routes. Sessions that it signs
// are valid nowhere else, even if an attacker has its whole disk.
func TestSessionsSignedByScopedNodeAreValidOnlyOnItsRoutes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	home := mesh.In("eu-west")
	narrow := mesh.AddNodeWith("narrow", nodetest.NodeOptions{Key: mesh.IssueKey("echo-only",
		func(r *iapmeshv1.IssueKeyRequest) { r.RouteSelector = "echo" })})
	wide := mesh.AddNodeWith("wide", nodetest.NodeOptions{Key: mesh.IssueKey("all", nil)})
	if n := narrow.Node(); n.RouteSelector != "echo" {
		t.Fatalf("route selector of the scoped node = %q, want \"echo\"", n.RouteSelector)
	}

	bob := home.SignIn("bob@example.com")
	narrow.EventuallyServes(bob)
	if status := narrow.Status("", nodetest.FinanceHost, "/"); status != http.StatusMisdirectedRequest {
		t.Errorf("status at the scoped node for a route outside its scope = %d, want 421", status)
	}
	ana := narrow.SignIn("ana@example.com") // the node signs the assertion with its own scope's key, which verifies at its host
	home.Serves(ana, http.StatusOK)

	at := mesh.Status().Revision
	for _, tc := range []struct {
		from          *nodetest.Region
		echo, billing int
	}{
		{narrow, http.StatusOK, http.StatusUnauthorized},
		{wide, http.StatusOK, http.StatusOK}, // control case: shows that the scope is what refuses the forged session above
	} {
		forged := takeOver(t, tc.from.DataDir()).forge(t, bob.Subject, at)
		if got := home.Status(forged, nodetest.EchoHost, "/whoami"); got != tc.echo {
			t.Errorf("session forged with the key of %s: status at echo = %d, want %d", tc.from.Name, got, tc.echo)
		}
		if got := home.Status(forged, nodetest.FinanceHost, "/"); got != tc.billing {
			t.Errorf("session forged with the key of %s: status at billing = %d, want %d", tc.from.Name, got, tc.billing)
		}
	}

	// Rebinding cannot widen the scope: a node can be bound only to a key for the same routes.
	every := mesh.IssueKey("every", nil)
	if err := narrow.Rebind(every); err == nil {
		t.Error("the scoped node was rebound to a key for all routes, want Rebind refused")
	}
}

// A node that was away for more than a day becomes active again by proving its key. A node that was away
// for a week has left the mesh.
func TestExpiredNodeCanReactivateUnlessAbsentForAWeek(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	a, b := mesh.AddNode("a", "proxy"), mesh.AddNode("b", "proxy")
	mesh.AwaitVoters() // wait until both have confirmed their joins; an unconfirmed node leaves instead of expiring

	awaitState := func(name string, want iapmeshv1.NodeState) {
		mesh.Eventually(name+" becomes "+want.String(), func() bool {
			// The status may fail at first: a client has no view, so it trusts no node until the leader's
			// certificate is renewed.
			status, err := mesh.TryStatus()
			for _, n := range status.GetNodes() {
				if n.Node.Name == name+"-1" {
					return err == nil && n.Node.State == want
				}
			}
			return false
		})
	}

	a.Stop()
	b.Stop()
	mesh.Drift(25 * time.Hour) // also moves the leader's clock, as if the leader had been listening all that time
	awaitState("a", iapmeshv1.NodeState_NODE_STATE_EXPIRED)
	awaitState("b", iapmeshv1.NodeState_NODE_STATE_EXPIRED)

	a.Start()
	awaitState("a", iapmeshv1.NodeState_NODE_STATE_ACTIVE)
	a.AwaitReady()

	mesh.Drift(7 * 24 * time.Hour)
	awaitState("b", iapmeshv1.NodeState_NODE_STATE_LEFT)
	awaitState("a", iapmeshv1.NodeState_NODE_STATE_ACTIVE) // the running node stays active despite the clock change
	b.Start()
	var removed *membership.RemovedError
	if err := b.AwaitEnd(); !errors.As(err, &removed) || removed.State != keyring.NodeLeft {
		t.Errorf("the node that was away for a week exited with %v, want a RemovedError with the state left", err)
	}
}
