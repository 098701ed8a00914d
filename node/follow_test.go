package node

import (
	"context"
	"iter"
	"log/slog"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// oneChange is a fake store whose Watch yields a single change.
type oneChange store.Change

func (c oneChange) Watch(context.Context, store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) { yield(store.Change(c), nil) }
}

func TestFollowerReplicatesOnlyKeysInItsScope(t *testing.T) {
	t.Parallel()
	group := keyring.RecipientGroup{Name: "assert/eu-west/_", Wraps: []keyring.Wrap{{Node: "n-member"}}}
	change := oneChange{Revision: store.Revision{Epoch: 1, Index: 7}, Reset: true,
		Entries: []store.Entry{state.PutMesh(keyring.Mesh{ID: "m-1"}), state.PutRecipientGroup(&group)}}
	views := &viewSource{Source: state.NewSource(change, slog.New(slog.DiscardHandler))}
	if err := views.Run(t.Context()); err != nil {
		t.Fatal(err)
	}

	wrap := func(group, first, last string) string {
		return state.WrapPath{Group: group, Version: 1, First: first, Last: last}.String()
	}
	member := map[string]bool{
		state.NodePath("n-1"): true, state.RevocationPath(keyring.RevokeSession, "s"): true,
		state.PastManifestPath(change.Revision):      false,
		state.PrefixAuditLoss + "0123456789abcdef":   false,
		state.PrefixAuditPending + "1":               false,
		state.PrefixReceipt + "1":                    false,
		state.PathLostCommits:                        false,
		state.RecipientGroupPath("assert/eu-west/_"): true, state.SecretPath("assert/eu-west/_", "kid"): true,
		wrap("assert/eu-west/_", "n-member", "n-member"): true, wrap("assert/eu-west/_", "n-a", "n-z"): true,
		wrap("assert/eu-west/_", "n-next", "n-z"): false, wrap("assert/eu-west/_", "n-a", "n-b"): false,
		wrap("control", "n-a", "n-z"): false, state.PrefixWrap + "x": false,
		state.RecipientGroupPath("control"): false, "secret/x": false,
	}

	for node, want := range map[string]func(key string) bool{
		"n-member": func(key string) bool { return member[key] },
		"n-other": func(key string) bool {
			return member[key] && key != state.RecipientGroupPath("assert/eu-west/_") &&
				key != state.SecretPath("assert/eu-west/_", "kid") && !strings.HasPrefix(key, state.PrefixWrap)
		},
	} {
		_, admit := followerScope(views.Load(), node)
		for key := range member {
			if admit(key) != want(key) {
				t.Errorf("follower %s receives key %s = %v, want the opposite", node, key, admit(key))
			}
		}
	}
}

func TestFormerNodesAreReplicatedToAggregatorsButNotProxies(t *testing.T) {
	t.Parallel()
	versions := map[string]bool{}
	for role, want := range map[keyring.Role]bool{keyring.RoleProxy: false, keyring.RoleAggregator: true} {
		n := &keyring.Node{ID: "n-1", Roles: []keyring.Role{role}, State: keyring.NodeActive,
			PublicKey: make([]byte, 32)}
		change := oneChange{Revision: store.Revision{Epoch: 1, Index: 7}, Reset: true,
			Entries: []store.Entry{state.PutMesh(keyring.Mesh{ID: "m-1"}), state.PutNode(n)}}
		views := &viewSource{Source: state.NewSource(change, slog.New(slog.DiscardHandler))}
		if err := views.Run(t.Context()); err != nil {
			t.Fatal(err)
		}

		version, admit := followerScope(views.Load(), n.ID)
		if admit(state.FormerPath("n-2")) != want || admit(state.PrefixAuditLoss+"1") != want {
			t.Errorf("role %s: want former nodes and audit losses replicated = %t, got another scope", role, want)
		}
		versions[version] = true
	}

	if len(versions) != 2 {
		t.Error("proxies and aggregators have the same scope version, want different ones so that a promoted proxy gets the earlier records")
	}
}
