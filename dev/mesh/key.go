package mesh

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keepBootstrapKey ensures that the printed command for adding a node works. If the bootstrap key has expired
// or been rotated, as in a mesh that is restarted after several days, it issues a new key like `iapmesh key
// issue`.
func (m *Mesh) keepBootstrapKey(ctx context.Context) error {
	text, err := os.ReadFile(m.path(keyFile))
	if err != nil {
		return fault.New(fault.Invalid, "bootstrap key: %w", err)
	}
	secret, err := keyring.ParseSecret(strings.TrimSpace(string(text)))
	if err != nil {
		return fmt.Errorf("bootstrap key %s: %w", m.path(keyFile), err)
	}
	resp, err := iapmeshv1.NewKeyServiceClient(m.leader("look up the bootstrap key")).GetKey(ctx,
		&iapmeshv1.GetKeyRequest{Key: secret.ID()})
	if err != nil {
		return err
	}

	active := resp.Key.GetState() == iapmeshv1.KeyState_KEY_STATE_ACTIVE
	if active && time.Until(resp.Key.GetExpiresAt().AsTime()) > time.Minute {
		return nil
	}
	return m.issueBootstrapKey(ctx)
}

func (m *Mesh) issueBootstrapKey(ctx context.Context) error {
	block, _ := pem.Decode([]byte(m.profile.Roots))
	if block == nil {
		return fault.New(fault.Invalid, "profile %s: roots: no PEM certificate", m.path(profileFile))
	}
	root, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return fault.New(fault.Invalid, "profile %s: roots: %w", m.path(profileFile), err)
	}

	var secret keyring.ProvisioningSecret
	uses := uint32(keyring.BootstrapUses)
	err = m.write(ctx, "issue another bootstrap key",
		func(ctx context.Context, c grpc.ClientConnInterface, opts ...grpc.CallOption) error {
			var err error
			// Generate a new key on each attempt, because an attempt whose response was lost may have registered
			// its key.
			if secret, err = keyring.GenerateKey(keyring.Pin(root), nil); err != nil {
				return err
			}
			_, err = iapmeshv1.NewKeyServiceClient(c).IssueKey(ctx, &iapmeshv1.IssueKeyRequest{
				PublicKey: secret.PublicKey(), Name: "dev-" + secret.ID()[:6], MaxUses: &uses,
				Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY},
			}, opts...)
			return err
		})
	if err != nil {
		return err
	}
	return m.writeFile(keyFile, []byte(secret.String()+"\n"))
}
