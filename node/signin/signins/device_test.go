package signins_test

import (
	"crypto/rand"
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRevokedDeviceEndsOnlyItsSignIns(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	ca, err := mdm.New("Laptops")
	if err != nil {
		t.Fatal(err)
	}
	docs, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, `
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
 device_url: "https://device.example.com"}
---
{kind: DeviceAuthority, name: laptops, ca: %q}`, ca.PEM()))
	if err != nil {
		t.Fatal(err)
	}
	c.view.Config, err = resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	c.signIn(ana, false)
	for _, id := range []string{"C1", "C2"} {
		who := identity.Identity{Subject: ana, Device: &identity.Device{Authority: "laptops", ID: id,
			CA: c.view.Config.DeviceCAs[0].Fingerprint, Serial: "1a", Until: time.Now().Add(time.Hour)}}
		err := c.currentLeader().Keep(t.Context(), c.proxy, &iapmeshv1.SignIn{SessionId: id, RenewalKey: rand.Text(),
			Identity: signins.IdentityProto(who), Revision: state.RevisionProto(c.view.Revision),
			SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now())})
		if err != nil {
			t.Fatal(err)
		}
	}

	before, contents := c.view, c.view.Keyring.Contents
	contents.Revocations = keyring.NoRevocations()
	contents.Revocations[keyring.RevokeDevice]["laptops/c1"] = &keyring.Revocation{Kind: keyring.RevokeDevice,
		Block: true}
	c.view = &state.View{Revision: before.Revision, Config: before.Config,
		Keyring: keyring.NewSnapshot(before.Revision, contents)}

	for view, want := range map[*state.View]int{before: 1, c.view: 0} {
		users, err := c.currentLeader().SignedInOn(t.Context(), view, "laptops/c1")
		if err != nil || len(users) != want {
			t.Errorf("SignedInOn = %v, error %v; want %d users", users, err, want)
		}
	}

	list, err := c.currentLeader().ListSessions(t.Context(), nil)
	if err != nil || list.Total != 2 {
		t.Errorf("ListSessions = %v, error %v; want the 2 sessions that are not on the revoked device", list, err)
	}
	for _, req := range []*iapmeshv1.ListSessionsRequest{{Name: "laptops/C2"}, {Search: "tops/c"}} {
		if got := c.listSessions(req).Sessions; len(got) != 1 || got[0].SessionId != "C2" {
			t.Errorf("ListSessions(%v) = %v, want only session C2", req, got)
		}
	}
}
