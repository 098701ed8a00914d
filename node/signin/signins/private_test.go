package signins_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

func TestRevokedPrivateProxyEndsOnlyEarlierSignInsOnItsHosts(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte("kind: Settings\nname: mesh\nissuer: https://auth.example.com\n"+
		"sign_in_host: auth.example.com\n---\nkind: Route\nname: billing\nhosts: ["+host+"]\n"+
		"upstreams: [{url: 'http://10.0.0.5'}]\n"))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.view.Config = config
		renew := func(id, secret string) error {
			_, err := c.currentLeader().Renew(t.Context(), id, host, secret)
			return err
		}

		id, secret := c.signIn(ana, true)
		plant := &keyring.Node{ID: "plant", Roles: []keyring.Role{keyring.RoleProxy}, Private: true,
			RouteSelector: "billing", State: keyring.NodeRevoked, StateSince: time.Now()}
		c.view.Keyring.Nodes[plant.ID] = plant
		c.view.Keyring = keyring.NewSnapshot(c.view.Revision, c.view.Keyring.Contents)
		if err := renew(id, secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew on a host of the revoked proxy: got error %v, want ErrOver", err)
		}

		time.Sleep(2 * keyring.Skew)
		if err := renew(c.signIn(ana, true)); err != nil {
			t.Errorf("Renew of a sign-in from after the revocation: got error %v, want none", err)
		}

		plant.RouteSelector = "another"
		if err := renew(id, secret); err != nil {
			t.Errorf("Renew on a host that the revoked proxy did not serve: got error %v, want none", err)
		}
	})
}
