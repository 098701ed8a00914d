package backup_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
)

func TestLegacyNodeDepartRecordYieldsDenialOfThatNode(t *testing.T) {
	t.Parallel()
	got := backup.FromRecords([]audit.Record{{Node: "n-1", Kind: audit.KindAdmin,
		Detail: map[string]string{"action": "node.depart", "node": "n-2"}}}, backup.Writers{"n-1": true})
	if len(got) != 1 || got[0].Value != "n-2" || got[0].State != string(keyring.NodeLeft) {
		t.Errorf("denials = %+v, want one for n-2 with the state left", got)
	}
}
