package migrate_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// replaced returns a copy of entries in which the given records replace the entries with the same keys.
func replaced(entries []store.Entry, records ...store.Entry) []store.Entry {
	return append(slices.DeleteFunc(slices.Clone(entries), func(e store.Entry) bool {
		return slices.ContainsFunc(records, func(r store.Entry) bool { return r.Key == e.Key })
	}), records...)
}

func TestConvertMigratesNodeAndKeyRecords(t *testing.T) {
	t.Parallel()
	s := unpack(t, 1, "c2", "p1")
	entries, at := s.stored("c2")
	convert := func(records ...store.Entry) *keyring.Snapshot {
		result := must.Get(migrate.Convert(replaced(entries, records...), at, migrate.KeysOf(s.member("c2"))))
		return must.Get(state.Build(result.Entries, at)).Keyring
	}

	before := convert()
	proxy := *before.Nodes[s.identity("p1").NodeID]
	var edge keyring.Key
	for _, k := range before.Keys {
		if k.Name == "edge" {
			edge = *k
		}
	}

	t.Run("a node that was moved to another key", func(t *testing.T) {
		t.Parallel()
		e := state.PutNode(&proxy)
		e.Value = protowire.AppendString(protowire.AppendTag(e.Value, 18, protowire.BytesType), edge.ID)
		want := proxy
		want.BoundKey = edge.ID
		if got := convert(e).Nodes[proxy.ID]; string(state.PutNode(got).Value) != string(state.PutNode(&want).Value) {
			t.Errorf("converted node = %+v, want %+v", got, want)
		}
	})

	t.Run("a restore that is not confirmed", func(t *testing.T) {
		t.Parallel()
		const reason = "restored under epoch 2: awaits an operator's confirmation" // as 0.1 wrote it
		r := &keyring.Restoration{Phase: keyring.RestorationAwaiting,
			Statement: keyring.RestorationStatement{Kind: keyring.RestoreSnapshot, NewEpoch: 2}}
		n, k := proxy, edge
		n.State, n.Reason, k.State, k.Reason = keyring.NodeQuarantined, reason, keyring.KeySuspended, reason

		after := convert(state.PutRestoration(r), state.PutNode(&n), state.PutKey(&k))
		if n, k := after.Nodes[n.ID], after.Keys[k.ID]; n.Reason != r.Reason() || k.Reason != r.Reason() ||
			n.State != keyring.NodeQuarantined || k.State != keyring.KeySuspended {
			t.Errorf("converted node = %+v, key = %+v; want them quarantined and suspended with the restore's reason, so that the confirmation finds them",
				n, k)
		}
	})
}

func TestStatusFileMigratesStandingToMembership(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	old := filepath.Join(dir, "standing.json")
	check(t, os.WriteFile(old, []byte("{"), 0o600))
	if err := migrate.StatusFile(dir); err == nil || !strings.Contains(err.Error(), old) {
		t.Errorf("StatusFile with a damaged file: got error %v, want one that names the file", err)
	}

	for range 2 { // the second round simulates an interruption that left both files
		check(t, os.WriteFile(old, []byte(`{"Node":"n-1","State":"departed","Epoch":3}`), 0o600)) // as 0.1 wrote it
		check(t, migrate.StatusFile(dir))
		var got state.MembershipStatus
		check(t, json.Unmarshal(must.Get(os.ReadFile(filepath.Join(dir, "membership.json"))), &got))
		if want := (state.MembershipStatus{Node: "n-1", State: keyring.NodeLeft, Epoch: 3}); got != want {
			t.Errorf("migrated status = %+v, want %+v", got, want)
		}
		if _, err := os.Stat(old); err == nil {
			t.Error("standing.json still exists after the migration, want it removed")
		}
	}
}
