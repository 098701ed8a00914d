package state_test

import (
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestUnknownStateFromNewerReleaseIsNotAcknowledged(t *testing.T) {
	t.Parallel()
	spec := []byte(`{"kind":"Zone","name":"a","planet":"mars"}`)
	hash := resource.HashOf(resource.Ref{Kind: "Zone", Name: "a"}, spec)
	for cause, c := range map[state.Cause]struct {
		entries []store.Entry // deleting the last entry resolves the problem
		says    string
	}{
		state.CauseConfiguration: {says: `unknown field "planet"`, entries: []store.Entry{
			state.PutBlob(hash, &iapmeshv1.Resource{Kind: "Zone", Name: "a", Spec: spec}),
			state.PutManifest(&iapmeshv1.Manifest{
				Entries: []*iapmeshv1.ManifestEntry{{Kind: "Zone", Name: "a", Hash: hash[:]}}})}},
		state.CauseRevocation: {says: `kind "email"`, entries: []store.Entry{
			state.PutRevocation(&keyring.Revocation{Kind: "email", Value: "ana@example.com"})}},
		state.CauseFeature: {says: "feature planets", entries: []store.Entry{
			state.PutFormat([]string{feature.Gate, "planets"})}},
	} {
		t.Run(string(cause), func(t *testing.T) {
			t.Parallel()
			source := newTestSource(t)
			before := source.send(true, state.PutMesh(mesh))
			source.send(false, c.entries...)
			source.send(false, state.PutNode(node(1, "eu")))
			source.source.OverrideStatus(&state.MembershipStatus{Node: node(1, "eu").ID, Since: mesh.CreatedAt.AddDate(99, 0, 0)})

			p := source.source.Load().Problem
			if p == nil || p.Cause != cause || !strings.Contains(p.Err.Error(), c.says) {
				t.Fatalf("Problem = %+v, want the cause %s with %q", p, cause, c.says)
			}
			if got := source.source.InForce(); got != before.Revision {
				t.Errorf("InForce = %s, want %s, the last revision that the node understood", got, before.Revision)
			}
			if _, err := state.Build(append(c.entries, state.PutMesh(mesh)), before.Revision); err == nil {
				t.Error("Build accepted a snapshot with the unknown entries, want an error")
			}

			v := source.send(false, store.Entry{Key: c.entries[len(c.entries)-1].Key, Deleted: true})
			if v.Problem != nil || source.source.InForce() != v.Revision {
				t.Errorf("after the entry was removed: Problem %+v, InForce %s; want no problem and the latest revision",
					v.Problem, source.source.InForce())
			}
		})
	}
}

func TestSourceStopsWithErrorOnNewerStateFormat(t *testing.T) {
	t.Parallel()
	changes := make(scriptedStore, 1)
	entries := []store.Entry{entryOf(t, state.PathFormat, &iapmeshv1.StateFormat{Version: feature.Format + 1}),
		state.PutMesh(mesh)}
	changes <- store.Change{Revision: store.Revision{Epoch: 1, Index: 1}, Reset: true, Entries: entries}
	close(changes)

	source := state.NewSource(changes, slog.New(slog.DiscardHandler))
	_, built := state.Build(entries, store.Revision{})
	for _, err := range []error{source.Run(t.Context()), built} {
		if err == nil || !strings.Contains(err.Error(), "written by a newer iapmesh") {
			t.Errorf("got error %v, want \"written by a newer iapmesh\"", err)
		}
	}
	if source.Load() != nil {
		t.Error("the source published a view of the newer format, want none")
	}
}

func entryOf(t testing.TB, key string, m proto.Message) store.Entry {
	t.Helper()
	value, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return store.Entry{Key: key, Value: value}
}

// with99 adds the unknown field number 99 to a message, as a newer release would.
func with99[M proto.Message](m M, value byte) M {
	m.ProtoReflect().SetUnknown([]byte{0x98, 0x06, value})
	return m
}

func TestKeepUnknownPreservesFieldsOfNewerReleases(t *testing.T) {
	t.Parallel()
	type (
		key       = iapmeshv1.ProvisioningKey
		use       = iapmeshv1.KeyUse
		addresses = iapmeshv1.Addresses
		roles     = []iapmeshv1.Role
	)
	for name, c := range map[string]struct {
		key             string
		old, next, want proto.Message
	}{
		"a field": {state.KeyPath("k"),
			with99(&key{Name: "a", Reason: "r"}, 1), &key{Name: "b"}, with99(&key{Name: "b"}, 1)},
		"a field that the writer has kept or set": {state.KeyPath("k"),
			with99(&key{}, 1), with99(&key{}, 2), with99(&key{}, 2)},
		"a nested field": {state.NodePath("n"),
			&iapmeshv1.Node{Addresses: with99(&addresses{Mesh: "a"}, 1)},
			&iapmeshv1.Node{Addresses: &addresses{Mesh: "b"}},
			&iapmeshv1.Node{Addresses: with99(&addresses{Mesh: "b"}, 1)}},
		"fields in a list": {state.KeyPath("k"),
			&key{RecentUses: []*use{with99(&use{Node: "a"}, 1), with99(&use{Node: "b"}, 2)}},
			&key{RecentUses: []*use{{Node: "b"}, {Node: "c"}}},
			&key{RecentUses: []*use{with99(&use{Node: "b"}, 2), {Node: "c"}}}},
		"a role, without which an administrator is an owner": {state.AdminPath("u"),
			&iapmeshv1.Admin{Role: 9}, &iapmeshv1.Admin{Name: "a"}, &iapmeshv1.Admin{Name: "a", Role: 9}},
		"a state that the writer replaces": {state.NodePath("n"), &iapmeshv1.Node{State: 19},
			&iapmeshv1.Node{State: iapmeshv1.NodeState_NODE_STATE_REVOKED},
			&iapmeshv1.Node{State: iapmeshv1.NodeState_NODE_STATE_REVOKED}},
		"values in a list": {state.NodePath("n"),
			&iapmeshv1.Node{Roles: roles{1, 8, 9}}, &iapmeshv1.Node{Roles: roles{2, 9}},
			&iapmeshv1.Node{Roles: roles{2, 9, 8}}},
	} {
		got := c.want.ProtoReflect().New().Interface()
		kept := state.KeepUnknown(entryOf(t, c.key, c.old), entryOf(t, c.key, c.next))
		if err := proto.Unmarshal(kept.Value, got); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(c.want, got, protocmp.Transform()); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func FuzzKeepUnknown(f *testing.F) {
	f.Add([]byte{0x98, 0x06, 1, 0x20, 9}, []byte{0x12, 1, 'a'})
	f.Fuzz(func(t *testing.T, old, next []byte) {
		path := state.KeyPath("k")
		once := state.KeepUnknown(store.Entry{Key: path, Value: old}, store.Entry{Key: path, Value: next})
		var before, after iapmeshv1.ProvisioningKey
		if proto.Unmarshal(next, &before) != nil {
			return
		}
		if err := proto.Unmarshal(once.Value, &after); err != nil || after.Name != before.Name ||
			!slices.Equal(state.RolesOf(after.Grants), state.RolesOf(before.Grants)) {
			t.Errorf("KeepUnknown changed known fields: got %v, want the name and grants of %v (error %v)",
				&after, &before, err)
		}
	})
}
