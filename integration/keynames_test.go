package integration_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestKeysRevokedOrSuspendedByNameStaySoAfterRestore(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control := mesh.In("eu-west")

	call := func(f func(context.Context, iapmeshv1.KeyServiceClient) error) {
		t.Helper()
		if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
			return f(ctx, iapmeshv1.NewKeyServiceClient(conn))
		}); err != nil {
			t.Fatal(err)
		}
	}

	leaked, doubtful, excluded := mesh.IssueKey("leaked", nil), mesh.IssueKey("doubtful", nil), mesh.IssueKey("excluded", nil)
	mesh.RotateKeyWithGrace("doubtful", time.Hour)
	mesh.RotateKeyWithGrace("excluded", time.Hour)
	saved, savedAt := mesh.Save("mesh.snapshot"), mesh.Now()

	mesh.RotateKey("leaked")
	mesh.RevokeKey("leaked", iapmeshv1.Cascade_CASCADE_KEEP)
	var revoked []keyring.Denial
	mesh.Eventually("the audit log has both revocations", func() bool {
		revoked = nil
		for _, d := range mesh.AuditLog(savedAt) {
			if d.State == "" {
				revoked = append(revoked, d)
			}
		}
		return len(revoked) == 2
	})

	control.Stop()
	control.Rebootstrap(saved, revoked...)
	control.Start()
	call(func(ctx context.Context, keys iapmeshv1.KeyServiceClient) error {
		_, err := keys.SuspendKey(ctx, &iapmeshv1.SuspendKeyRequest{Key: "doubtful"})
		return err
	})
	mesh.Confirm("excluded")
	call(func(ctx context.Context, keys iapmeshv1.KeyServiceClient) error {
		_, err := keys.ResumeKey(ctx, &iapmeshv1.ResumeKeyRequest{Key: "excluded"})
		return err
	})

	for ref, want := range map[string]iapmeshv1.KeyState{
		leaked.ID:   iapmeshv1.KeyState_KEY_STATE_REVOKED,
		doubtful.ID: iapmeshv1.KeyState_KEY_STATE_SUSPENDED,
		excluded.ID: iapmeshv1.KeyState_KEY_STATE_SUSPENDED,
		"excluded":  iapmeshv1.KeyState_KEY_STATE_ACTIVE,
	} {
		if k := mesh.Key(ref).Key; k.State != want {
			t.Errorf("key %s (%s) is %s, want %s", ref, k.Name, k.State, want)
		}
	}
}
