package keyring_test

import (
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// now is the fixed current time in all tests.
var now = time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)

// private returns a deterministic Ed25519 private key derived from name.
func private(name string) ed25519.PrivateKey {
	seed := sha256.Sum256([]byte(name))
	return ed25519.NewKeyFromSeed(seed[:])
}

func public(name string) ed25519.PublicKey { return private(name).Public().(ed25519.PublicKey) }

func ptr[T any](v T) *T { return &v }

// issued returns a provisioning key for one proxy. If change is not nil, it modifies the request first.
func issued(t testing.TB, change func(r *keyring.KeyRequest)) keyring.Key {
	t.Helper()
	r := keyring.KeyRequest{PublicKey: public("key"), Name: "edge", Grants: []keyring.Role{keyring.RoleProxy},
		By: "ana", Now: now}
	if change != nil {
		change(&r)
	}

	k, err := keyring.IssueKey(r)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// enrolled returns a node that joined with key k. Its role defaults to proxy.
func enrolled(t testing.TB, k keyring.Key, name string, roles ...keyring.Role) keyring.Node {
	t.Helper()
	if len(roles) == 0 {
		roles = []keyring.Role{keyring.RoleProxy}
	}

	n, err := keyring.EnrolNode(k, enrolRequest(name, roles...))
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func enrolRequest(name string, roles ...keyring.Role) keyring.EnrolRequest {
	return keyring.EnrolRequest{
		JoinID: fmt.Sprintf("%x", sha256.Sum256([]byte("join "+name)))[:32], Name: name, Region: "eu-west",
		Roles:     roles,
		PublicKey: public("node " + name), SealingPublicKey: make([]byte, 32),
		SessionPublicKey: public("session " + name),
		CertExpiresAt:    now.Add(24 * time.Hour), Now: now,
	}
}

func withNodeState(n keyring.Node, s keyring.NodeState) keyring.Node {
	n.State = s
	return n
}

// wantRefusal checks that err has the given kind and that its message contains wantText.
func wantRefusal(t *testing.T, err error, kind fault.Kind, wantText string) {
	t.Helper()
	if !fault.Is(err, kind) || !strings.Contains(err.Error(), wantText) {
		t.Errorf("got %v error %v, want a %v error containing %q", fault.KindOf(err), err, kind, wantText)
	}
}
