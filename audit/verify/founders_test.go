package verify

import (
	"crypto/ed25519"
	"encoding/hex"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRestoreSeedNodeIsTrustedOnlyWithValidOwnerSignature(t *testing.T) {
	t.Parallel()
	adminKey, signer, _ := ed25519.GenerateKey(nil)
	nodeKey, _, _ := ed25519.GenerateKey(nil)
	id := keyring.NodeID(nodeKey)
	owner := &iapmeshv1.Admin{PublicKey: adminKey, Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER}

	for name, tc := range map[string]struct {
		statement keyring.RestorationStatement
		admin     *iapmeshv1.Admin
		want      bool
	}{
		"signed by an owner":      {keyring.RestorationStatement{SeedNode: id}, owner, true},
		"signed for another node": {keyring.RestorationStatement{SeedNode: "n-other"}, owner, false},
		"a dry run":               {keyring.RestorationStatement{SeedNode: id, DryRun: true}, owner, false},
		"signed by a stranger": {keyring.RestorationStatement{SeedNode: id},
			&iapmeshv1.Admin{PublicKey: nodeKey, Role: owner.Role}, false},
		"signed by a viewer": {keyring.RestorationStatement{SeedNode: id},
			&iapmeshv1.Admin{PublicKey: adminKey, Role: iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER}, false},
		"signed by a revoked owner": {keyring.RestorationStatement{SeedNode: id},
			&iapmeshv1.Admin{PublicKey: adminKey, Role: owner.Role, RevokedAt: timestamppb.Now()}, false},
	} {
		message := tc.statement.Message()
		record := audit.Record{Kind: audit.KindAdmin, Detail: map[string]string{
			"action": "snapshot.confirm", "node": id, "name": "ctl-9", "roles": "control",
			"public_key": hex.EncodeToString(nodeKey), "statement": hex.EncodeToString(message),
			"signature": hex.EncodeToString(ed25519.Sign(signer, message))}}
		check := Check{Admins: []*iapmeshv1.Admin{tc.admin}}

		if got := check.founder(record) != nil; got != tc.want {
			t.Errorf("%s: founder accepted = %t, want %v", name, got, tc.want)
		}
	}
}
