package node

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring/rotate"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// newRotator creates the rotator for the provisioning keys that node.yaml lists under rotate.
func newRotator(self *local, views *viewSource, leader *leaderclient.Client) (*rotate.Rotator, error) {
	var jobs []rotate.Job
	for i, c := range self.config.Rotate {
		s, err := secretstore.New(c.SecretStore)
		if err != nil {
			return nil, fmt.Errorf("rotate[%d]: %w", i, err)
		}
		jobs = append(jobs, rotate.Job{Key: c.Key, Kind: c.SecretStore.Kind(), SecretStore: s})
	}

	return rotate.New(rotate.Config{
		Node: self.id.NodeID, Jobs: jobs, Leader: rotationLeader{leader}, Keyring: views.Snapshot,
		Changed: views.Changed, Sealer: self.id.Sealer, Dir: filepath.Join(self.config.DataDir, rotateDir),
		WriteFile: identity.WriteFile, Now: self.env.Now, Clock: self.clock, Logger: self.logger,
		Registerer: self.registry,
	})
}

// rotationLeader sends key rotation requests to the current leader.
type rotationLeader struct{ link *leaderclient.Client }

// ProposeSuccessor registers the public key of a key's successor.
func (l rotationLeader) ProposeSuccessor(ctx context.Context, key string, public ed25519.PublicKey) error {
	_, err := l.link.Mesh("propose a successor").ProposeSuccessor(ctx,
		&iapmeshv1.ProposeSuccessorRequest{KeyId: key, SuccessorPublicKey: public})
	return err
}

// CompleteRotation activates a key's successor.
func (l rotationLeader) CompleteRotation(ctx context.Context, key, successor string) error {
	_, err := l.link.Mesh("complete a rotation").CompleteRotation(ctx,
		&iapmeshv1.CompleteRotationRequest{KeyId: key, SuccessorId: successor})
	return err
}

// Rotate configures this node to generate the successors of a key whose rotation schedule names the node, and
// specifies where it stores their secrets. The schedule is part of the mesh's state, but the secret store is
// known only to this node.
type Rotate struct {
	Key         string             `yaml:"key"` // name or ID of the key, or a predecessor's ID
	SecretStore secretstore.Config `yaml:"secret_store"`
}

// maxRotate is the maximum number of keys that one node rotates.
const maxRotate = 64

func (c *Config) validateRotate() []error {
	var errs []error
	if len(c.Rotate) > maxRotate {
		errs = append(errs, diag.FieldError("rotate", ": %d keys, expected at most %d", len(c.Rotate), maxRotate))
	}
	seen := map[string]bool{}
	for i, r := range c.Rotate {
		field := fmt.Sprintf("rotate[%d]", i)
		switch {
		case r.Key == "" || len(r.Key) > 80:
			errs = append(errs, diag.FieldError(field+".key", ": expected a key name or ID"))
		case seen[r.Key]:
			errs = append(errs, diag.FieldError(field+".key", ": duplicate key %q", r.Key))
		}
		seen[r.Key] = true
		errs = append(errs, r.SecretStore.Validate(field+".secret_store"))
	}
	return errs
}

// Check reports what is missing on this machine for a valid configuration to work, as far as can be
// determined offline.
func (c *Config) Check() error {
	var errs []error
	for i, r := range c.Rotate {
		errs = append(errs, r.SecretStore.Check(fmt.Sprintf("rotate[%d].secret_store", i)))
	}
	for i, e := range c.Audit.Export {
		errs = append(errs, e.Check(fmt.Sprintf("audit.export[%d]", i)))
	}
	for _, t := range c.KubernetesTokens {
		errs = append(errs, t.Check())
	}
	if c.Audit.Bucket != (collect.Bucket{}) {
		errs = append(errs, c.Audit.Bucket.Check("audit.bucket"))
	}
	return errors.Join(append(errs, c.Tracing.Check("tracing"))...)
}
