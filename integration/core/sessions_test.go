package core_test

import (
	"net/http"
	"testing"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestSessionFromOneSignInIsValidInEveryRegion(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ana := mesh.In("eu-west").SignIn("ana@example.com")

	for _, region := range mesh.Regions() {
		if echo := region.Verifies(ana); echo.ServedBy != region.Name {
			t.Errorf("request to %s was served by %q, want the same region", region.Name, echo.ServedBy)
		}
	}

	if resp := ana.Get(mesh.In("us-east"), nodetest.FinanceHost,
		"/"); resp.StatusCode != http.StatusUnauthorized {
		t.Errorf("billing without a session on its host: %s, want 401", resp.Status)
	}
}

func TestSigningKeyRotationKeepsSessionsValid(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ana := mesh.In("us-east").SignIn("ana@example.com")

	before := map[string]bool{}
	for _, kid := range mesh.RotateSigningKeys() {
		before[kid] = true
	}

	mesh.Eventually("the old signing keys are verify-only and as many new keys are active", func() bool {
		signing := 0
		for _, region := range mesh.Regions() {
			region.Serves(ana, http.StatusOK) // the session must work at every step of the rotation
		}
		for _, k := range mesh.SigningKeys() {
			if before[k.Key.Kid] && k.Key.State != iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_VERIFY_ONLY {
				return false
			}
			if k.Key.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE {
				signing++
			}
		}
		return signing == len(before)
	})

	for _, region := range mesh.Regions() {
		region.Verifies(ana) // the assertion is now signed with the new key
	}
}

func TestRevocationClosesOpenStreams(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	streams := map[string]<-chan struct{}{}
	for _, region := range mesh.Regions() {
		streams[region.Name] = region.Stream(ana)
	}

	mesh.Revoke(ana)
	for name, ended := range streams {
		select {
		case <-ended:
		case <-time.After(nodetest.Patience):
			t.Errorf("%s: the stream is still open after the revocation, want it closed", name)
		}
	}
}
