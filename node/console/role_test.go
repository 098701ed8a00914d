package console_test

import (
	"crypto/ed25519"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

func TestRoleMatchingIgnoresCaseOnlyIfProviderDoes(t *testing.T) {
	t.Parallel()
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	node := &keyring.Node{ID: "n", State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleControl},
		PublicKey: key.Public().(ed25519.PublicKey)}
	token, err := session.Sign("n", key, session.TypeSession, console.Session{ID: "S", Subject: "github/1",
		Groups: []string{"github/Acme"}, Revision: "1.1", Expires: time.Now().Add(time.Hour).Unix()})
	if err != nil {
		t.Fatal(err)
	}

	for provider, want := range map[string]bool{"github": true, "other": false} {
		set, err := policy.Compile(policy.Source{AnyCase: []string{provider}})
		if err != nil {
			t.Fatal(err)
		}
		view := &state.View{
			Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: map[string]*keyring.Node{"n": node}}),
			Config: &resource.Configuration{Policy: set,
				Settings: &resource.Settings{Console: resource.Console{Owners: []string{"github/acme"}}}},
		}

		if _, err := session.Verify(view, token, time.Now()); (err == nil) != want {
			t.Errorf("with case-insensitive groups for provider %s: Verify returned error %v, want success = %v",
				provider, err, want)
		}
	}
}
