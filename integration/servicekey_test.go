package integration_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/service"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// After a rotation, a service can use both the old and the new key in every region, until the old key is
// revoked. The revocation also closes the requests that are open with the old key.
func TestServiceKeyRotationKeepsOldKeyUntilRevoked(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("us-east", "proxy").AwaitReady()
	mesh.Apply("kind: Service\nname: ci\n")

	token := func(key keyring.ProvisioningSecret) *nodetest.Session {
		signed, err := service.SignToken(key, nodetest.EchoHost, time.Now(), time.Now().Add(time.Hour))
		if err != nil {
			t.Fatal(err)
		}
		return mesh.Program("key "+key.ID(), signed)
	}
	awaitServed := func(r *nodetest.Region, s *nodetest.Session) {
		t.Helper()
		mesh.Eventually(r.Name+" knows the key of "+s.User, func() bool {
			return s.Poll(r, nodetest.EchoHost, "/whoami") == http.StatusOK
		})
	}

	secret := mesh.NewSecret()
	mesh.Issue("", secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) {
		r.Service, r.Grants, r.MaxUses, r.RouteSelector = "ci", nil, nil, "echo"
	})
	before := token(secret)
	for _, r := range mesh.Regions() {
		awaitServed(r, before)
		if echo := r.Verifies(before); echo.Claims.Subject != "service/ci" {
			t.Errorf("subject in the assertion from %s = %q, want service/ci", r.Name, echo.Claims.Subject)
		}
	}

	next := mesh.RotateKeyWithGrace("ci", time.Hour)
	after := token(next)
	for _, r := range mesh.Regions() {
		awaitServed(r, after)
		r.Serves(before, http.StatusOK)
	}

	download := mesh.In("us-east").Stream(before)
	mesh.RevokeKey(secret.ID(), iapmeshv1.Cascade_CASCADE_KEEP)
	for _, r := range mesh.Regions() {
		r.Serves(before, http.StatusUnauthorized)
		r.Serves(after, http.StatusOK)
	}
	select {
	case <-download:
	case <-time.After(nodetest.Patience):
		t.Error("a download with the revoked key stays open, want it closed")
	}
	mesh.Eventually("the audit log has the calls with the new key", func() bool {
		return len(mesh.Records(&iapmeshv1.QueryRequest{ProvisioningKey: next.ID(), Kind: "decision"})) > 0
	})

	last := token(mesh.RotateKeyWithGrace("ci", time.Hour))
	mesh.RevokeKey("ci", iapmeshv1.Cascade_CASCADE_KEEP)
	for _, r := range mesh.Regions() {
		r.Serves(after, http.StatusUnauthorized)
		r.Serves(last, http.StatusUnauthorized)
	}
}
