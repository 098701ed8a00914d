package control_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestStaleApplyConflictsUnlessChangesCameFromSameExport(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, zones("a", "b", "c", "other")))))

	// Each step is an apply that concerns the zone of its test case. The export "one" has the zone's first
	// version.
	type step struct{ by, export, do string } // do is the zone's new parent, or one of the keywords in the switch below
	for name, tc := range map[string]struct {
		before   []step
		export   string
		conflict string
	}{
		"same-export":    {[]step{{"ana", "one", "a"}, {"bob", "one", "b"}}, "one", ""},
		"pruned":         {[]step{{"ana", "one", "a"}, {"ana", "one", "delete"}}, "one", ""},
		"recreated":      {[]step{{"ana", "one", "delete"}, {"ana", "one", "a"}}, "one", ""},
		"other-resource": {[]step{{"ana", "one", "a"}, {"bob", "", "other"}}, "one", ""},
		"no-op-between":  {[]step{{"ana", "one", "a"}, {"bob", "", "a"}}, "one", ""},
		"no-export":      {[]step{{"ana", "one", "a"}}, "", "admin/ana changed it at"},
		"never-exported": {[]step{{"ana", "", "a"}}, "", "admin/ana changed it at"},
		"other-export":   {[]step{{"ana", "two", "a"}}, "one", "admin/ana changed it at"},
		"same-admin":     {[]step{{"ana", "one", "a"}, {"ana", "", "b"}}, "one", "admin/ana changed it at"},
		"not-the-last":   {[]step{{"bob", "", "a"}, {"ana", "", "other"}}, "one", "admin/bob changed it at"},
		"deleted":        {[]step{{"ana", "one", "a"}, {"bob", "", "delete"}}, "one", "admin/bob deleted it at"},
		"restored":       {[]step{{"ana", "one", "a"}, {"", "", "restore"}}, "one", "a restore changed it at"},
		"history-gap":    {[]step{{"ana", "one", "a"}, {"bob", "", "b"}, {"", "", "gap"}}, "one", "no record"},
		"changed-back": {[]step{{"ana", "one", "a"}, {"bob", "", "b"}, {"bob", "", "a"}}, "one",
			"admin/bob changed it at"},
		"rolled-back":   {[]step{{"ana", "one", "a"}, {"bob", "", ""}}, "one", "admin/bob changed it back at"},
		"self-reverted": {[]step{{"ana", "one", "a"}, {"ana", "one", ""}}, "one", ""},
		"overwritten":   {[]step{{"bob", "", "a"}, {"ana", "one", "b"}}, "one", "admin/bob changed it at"},
	} {
		ref := "Zone/" + name
		withParent := func(parent string) string { return zones(name) + "parents: [" + parent + "]\n" }
		must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, zones(name)))))
		base := must.Get(w.Resources(t.Context(), "Zone", name)).Hashes

		for _, s := range tc.before {
			w.clock.advance(time.Second)
			req, exported := apply(t, withParent(s.do)), ref
			switch s.do {
			case "restore":
				w.restoreManifestAfter(withParent("b"))
				continue
			case "gap":
				w.forgetLastChange()
				continue
			case "": // the first version
				req = apply(t, zones(name))
			case "other":
				req = apply(t, zones(name+"-other"))
			case "delete":
				req, exported = apply(t, zones("other")), "Zone/other"
				req.Delete = []string{ref}
			}
			if s.export != "" {
				req.Exports = map[string]string{exported: s.export}
			}
			w.applyConfirmed("admin/"+s.by, req)
		}

		req := apply(t, withParent("c"))
		req.Base, req.Exports = base, map[string]string{ref: tc.export}
		_, err := w.Apply(t.Context(), "admin/ana", req)
		if tc.conflict != "" {
			wantKind(t, name, err, fault.Conflict, tc.conflict)
		} else if err != nil {
			t.Errorf("%s: Apply returned error %v, want nil", name, err)
		}
	}

	copied := apply(t, zones("copy"))
	copied.Base = map[string][]byte{"Zone/copy": must.Get(w.Resources(t.Context(), "Zone", "a")).Hashes["Zone/a"]}
	wantKind(t, "a copy", errOf2(w.Apply(t.Context(), "admin/ana", copied)), fault.Conflict, "does not exist")

	stale, olgasChange := apply(t, zones("a")), apply(t, zones("a")+"parents: [b]\n")
	stale.Base, olgasChange.Reason = must.Get(w.Resources(t.Context(), "Zone", "a")).Hashes, "urgent"
	must.Get(w.Apply(t.Context(), "admin/olga", olgasChange))
	want := "(revision " + must.Get(w.engine.Get(t.Context(), state.PathManifest)).Revision.String() +
		`, reason: "urgent")`
	for _, later := range []string{"d", "e"} {
		wantKind(t, "her change", errOf2(w.Apply(t.Context(), "admin/ana", stale)), fault.Conflict, want)
		must.Get(w.Apply(t.Context(), "admin/bob", apply(t, zones(later))))
	}

	long := apply(t, zones("a"))
	long.Exports = map[string]string{"Zone/a": strings.Repeat("x", 33)}
	wantKind(t, "a long ID", errOf2(w.Apply(t.Context(), "admin/ana", long)), fault.Invalid, "at most 32")
}

// restoreManifestAfter applies a change, and then puts the manifest from before it back, as a restore does.
func (w *fixture) restoreManifestAfter(yaml string) {
	w.t.Helper()
	snapshot := must.Get(w.engine.Get(w.t.Context(), state.PathManifest))
	must.Do(w.t, errOf2(w.Apply(w.t.Context(), "admin/bob", apply(w.t, yaml))))

	must.Do(w.t, errOf2(w.Act(w.t.Context(), "restore", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		return t.ReplaceManifest(snapshot.Value, nil)
	})))
}

// forgetLastChange deletes the newest past manifest, as if it had been too large to keep.
func (w *fixture) forgetLastChange() {
	w.t.Helper()
	entries, _, err := w.engine.List(w.t.Context(), state.PrefixPastManifest)
	must.Do(w.t, err)

	must.Do(w.t, errOf2(w.Act(w.t.Context(), "forget", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		t.Delete(entries[len(entries)-1].Key)
		return nil
	})))
}
