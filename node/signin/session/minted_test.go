package session_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestLiveSessionsAreCountedByMintingNode(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	live := session.NewLive(session.LiveConfig{Node: "bill", Now: m.clock})
	v := m.verifier()

	grant := func(node, id, host string) (string, *session.Session) {
		t.Helper()
		token, s, err := m.minter(node).Mint(m.view, session.Grant{Identity: ana(), ID: id, Host: host})
		if err != nil {
			t.Fatal(err)
		}
		return token, s
	}
	use := func(token string) {
		t.Helper()
		if _, err := v.Verify(m.view, m.route("billing"), token); err != nil {
			t.Fatal(err)
		}
	}
	want := func(when string, want map[string]int) {
		t.Helper()
		if diff := cmp.Diff(want, live.Minted(m.view, v.Sessions(5*time.Minute))); diff != "" {
			t.Errorf("%s: sessions by minting node differ (-want +got):\n%s", when, diff)
		}
	}

	want("at first", map[string]int{})
	first, _ := grant("eu", "s1", "")
	use(first)
	other, _ := grant("eu", "s1", "billing.example.com") // a second token of the same session, bound to a host
	use(other)
	_, open := grant("bill", "b1", "")
	_, release := live.Register(context.Background(),
		session.Entry{View: m.view, Session: open, Route: m.route("billing")})
	want("one session of two tokens, one that is open", map[string]int{"bill": 1, "eu": 1})

	for i := range 8 {
		m.now = m.now.Add(time.Second)
		token, _ := grant("eu", fmt.Sprint("n", i), "")
		use(token)
	}
	want("more", map[string]int{"bill": 1, "eu": 9})

	m.revoke(keyring.RevokeSession, "n7", false)
	want("a revoked session counts no more, also before it is used again", map[string]int{"bill": 1, "eu": 8})

	release()
	m.now = m.now.Add(5*time.Minute - time.Second)
	want("after minutes those that were not seen again are gone", map[string]int{"eu": 1})

	m.editKey(m.kid("eu"), func(k *keyring.SigningKey) { k.State = keyring.SigningRevoked })
	want("what a revoked key signed counts no more", map[string]int{})
}

// BenchmarkMinted10000 measures one report on a node with 10,000 sessions.
func BenchmarkMinted10000(b *testing.B) {
	m := newMesh(b)
	v, route := m.verifier(), m.route("billing")
	for range 10_000 {
		token, _ := m.signIn("eu")
		if _, err := v.Verify(m.view, route, token); err != nil {
			b.Fatal(err)
		}
	}

	live := session.NewLive(session.LiveConfig{Node: "eu", Now: m.clock})
	b.ReportAllocs()
	defer cpu(b)()
	for b.Loop() {
		if got := live.Minted(m.view, v.Sessions(5*time.Minute)); got["eu"] < 9000 {
			b.Fatalf("Minted = %+v, want at least 9000 sessions of eu", got)
		}
	}
}
