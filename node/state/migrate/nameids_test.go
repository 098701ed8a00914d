package migrate_test

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// withSAML adds the SAML provider "legacy-sso" to a state of release 0.2 or later.
func withSAML(entries []store.Entry) []store.Entry {
	return withResources(entries,
		stored("IdentityProvider", "legacy-sso", `,"saml":{"metadata_url":"https://127.0.0.1:1/m"}`))
}

func TestNameIDDefaultsFollowTheReleaseThatTheMeshRan(t *testing.T) {
	t.Parallel()
	of02, _ := unpack(t, 2, "c2").stored("c2")
	of03, at := unpack(t, 3, "c2").stored("c2")
	of02, of03 = withSAML(of02), withSAML(of03)
	now := time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)

	// formatAt moves the last write of meta/format relative to the creation of the mesh.
	formatAt := func(later uint64) []store.Entry {
		entry := func(key string) store.Entry {
			return of03[slices.IndexFunc(of03, func(e store.Entry) bool { return e.Key == key })]
		}
		format := entry(state.PathFormat)
		format.Revision = entry(state.PathMesh).Revision
		format.Revision.Index += later
		return replaced(of03, format)
	}
	with := func(d *iapmeshv1.NameIDDefaults) []store.Entry { return replaced(of03, state.PutNameIDDefaults(d)) }
	withoutBlobs := slices.DeleteFunc(slices.Clone(of02),
		func(e store.Entry) bool { return strings.HasPrefix(e.Key, state.PrefixBlob) })

	for name, c := range map[string]struct {
		entries                     []store.Entry
		unspecified, mayHaveChanged bool
	}{
		"0.2":                             {entries: of02, unspecified: true},
		"0.2 with a damaged state":        {entries: withoutBlobs, unspecified: true},
		"created by 0.3":                  {entries: formatAt(0)},
		"0.3, possibly after 0.2":         {entries: formatAt(1), mayHaveChanged: true},
		"a later leader beside 0.2 nodes": {entries: with(&iapmeshv1.NameIDDefaults{Upgrading: true}), unspecified: true},
		"a later release":                 {entries: with(&iapmeshv1.NameIDDefaults{})},
	} {
		converted := migrate.WithNameIDDefaults(c.entries, at, now)
		v, _ := state.Build(converted, at)
		got := v.NameIDDefaults()
		if got.Upgrading || v.AsksUnspecified("legacy-sso") != c.unspecified || v.AsksUnspecified("added-later") ||
			state.Time(got.UnknownBefore).Equal(now) != c.mayHaveChanged {
			t.Errorf("%s: defaults = %v, want unspecified: %t, and unknown_before: %t", name, got, c.unspecified,
				c.mayHaveChanged)
		}

		again := migrate.WithNameIDDefaults(converted, at, now.Add(time.Hour))
		if !maps.Equal(values(again, ""), values(converted, "")) {
			t.Errorf("%s: a second conversion changed the state, want it unchanged", name)
		}
	}
}

func TestProxyOf02MeshKeepsNameIDFormatBeforeAndAfterLeaderStoresIt(t *testing.T) {
	t.Parallel()
	s := unpack(t, 2, "c2", "p1")
	entries, at := s.stored("c2")
	m := newMemoryStore(withSAML(entries), at)
	next := m.watch(t, s.member("p1"))
	want := &iapmeshv1.NameIDDefaults{Unspecified: []string{"legacy-sso"}}

	checkView := func(when string) {
		t.Helper()
		c, err, _ := next()
		check(t, err)
		if v, _ := state.Build(c.Entries, c.Revision); !proto.Equal(v.NameIDDefaults(), want) {
			t.Errorf("%s: the proxy's defaults = %v, want %v", when, v.NameIDDefaults(), want)
		}
	}

	checkView("without a leader")
	must.Get(m.lead(t, s.member("c2"), 2)) // the defaults, and the features of the baseline
	checkView("after the leader's commits")

	m.commits = 1
	must.Get(m.Commit(t.Context(), store.Txn{Term: 7, Puts: []store.Entry{{Key: "later"}}}))
	if c, _, _ := next(); c.Reset {
		t.Error("a later change is a reset, want an incremental change")
	}
}
