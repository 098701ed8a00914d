package bootstrap

import (
	"crypto/ed25519"
	"encoding/hex"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// CheckRestore performs a dry run of Restore. It runs every step before the write to the storage engine, for
// a control node that exists only in memory. It ignores c.Config, and discards the keys and certificates that
// it creates.
func CheckRestore(c RestoreConfig) (*Recovered, error) {
	fallback.Clock(&c.Now)
	sealing, err := seal.GenerateSealingKey()
	if err != nil {
		return nil, err
	}

	key := ed25519.NewKeyFromSeed(derive.Random(ed25519.SeedSize))
	public := key.Public().(ed25519.PublicKey)
	node := &keyring.Node{
		ID: keyring.NodeID(public), Name: "check-" + hex.EncodeToString(derive.Random(8)), Region: "check",
		Roles: []keyring.Role{keyring.RoleControl}, State: keyring.NodeActive,
		PublicKey: public, SealingPublicKey: sealing.PublicKey(),
	}

	planned, err := planRestore(&c, node, key, c.Now())
	if err != nil {
		return nil, err
	}
	return &Recovered{MeshID: c.Snapshot.Mesh, Status: planned.Status, ReplacedCA: planned.ReplacedCA}, nil
}
