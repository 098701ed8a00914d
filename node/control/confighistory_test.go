package control_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// historyWorld is a leader with its history service.
type historyWorld struct {
	*fixture
	service iapmeshv1.ConfigHistoryServiceServer
}

func startHistory(t *testing.T) *historyWorld {
	t.Helper()
	w := &historyWorld{fixture: start(t)}
	w.Register(w, control.Local{})
	return w
}

func (w *historyWorld) RegisterService(_ *grpc.ServiceDesc, impl any) {
	if service, ok := impl.(iapmeshv1.ConfigHistoryServiceServer); ok {
		w.service = service
	}
}

func (w *historyWorld) send(req *iapmeshv1.ApplyRequest) store.Revision {
	w.t.Helper()
	applied := w.applyConfirmed("admin/ana", req)
	w.clock.advance(time.Millisecond)
	return applied.Revision
}

func (w *historyWorld) set(yaml string) store.Revision { return w.send(apply(w.t, yaml)) }

func (w *historyWorld) remove(refs ...string) store.Revision {
	return w.send(&iapmeshv1.ApplyRequest{Delete: refs})
}

func (w *historyWorld) digest() []byte {
	return must.Get(w.Resources(w.t.Context(), "", "")).ManifestDigest
}

func (w *historyWorld) list() *iapmeshv1.ListConfigChangesResponse {
	return must.Get(w.service.ListConfigChanges(w.t.Context(), &iapmeshv1.ListConfigChangesRequest{}))
}

func (w *historyWorld) reverse(at store.Revision) (*confighistory.Undo, error) {
	resp, err := w.service.GetConfigChange(w.t.Context(),
		&iapmeshv1.GetConfigChangeRequest{Revision: state.RevisionProto(at)})
	if err != nil {
		return nil, err
	}
	return confighistory.Reverse(resp.Change, "a mistake")
}

func (w *historyWorld) undo(at store.Revision) store.Revision {
	w.t.Helper()
	undo, err := w.reverse(at)
	must.Do(w.t, err)
	return w.send(undo.Request)
}

// wantHistory checks the revisions of the listed changes.
func (w *historyWorld) wantHistory(changes []*iapmeshv1.ConfigChange, want ...store.Revision) {
	w.t.Helper()
	var got []store.Revision
	for _, change := range changes {
		got = append(got, state.RevisionOf(change.Revision))
	}
	if !slices.EqualFunc(got, want, store.Revision.Same) {
		w.t.Fatalf("the history has the revisions %v, want %v", got, want)
	}
}

// restoreSnapshot runs and confirms a restore, and returns the revision at which the history lists it.
func (w *historyWorld) restoreSnapshot(restore func() error) store.Revision {
	w.t.Helper()
	must.Do(w.t, restore())
	w.confirm()

	latest := w.list().Changes[0]
	if !latest.Restore || latest.By != "" || latest.Reason != "" {
		w.t.Fatalf("the newest history entry = %v, want a restore without an author or reason", latest)
	}
	return state.RevisionOf(latest.Revision)
}

func (w *historyWorld) saveSnapshot() (restore func() error) {
	saved := w.saved()
	return func() error {
		_, _, err := w.Restores.Restore(w.t.Context(), "admin/ana", w.signed(saved))
		return err
	}
}

// listAfterCopy copies entries into a new store and returns the history there.
func (w *historyWorld) listAfterCopy(entries []store.Entry) *iapmeshv1.ListConfigChangesResponse {
	w.t.Helper()
	target := newEngine(w.fixture, "n-new")
	ctx, stop := context.WithTimeout(w.t.Context(), patience)
	defer stop()

	var err error
	_ = target.RunAsLeader(ctx, func(ctx context.Context, _ store.Term) error {
		defer stop()
		err = control.Fill(ctx, target, 9, entries)
		return nil
	})
	must.Do(w.t, err)
	return must.Get(changelog.List(w.t.Context(), target, &iapmeshv1.ListConfigChangesRequest{}))
}

func titledRoute(name, title string) string {
	return fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%[1]s.example.com]\nanswer: {status: 200}\n"+
		"allow: [{anyone: true}]\ntitle: %q\n", name, title)
}

func TestConfigHistoryEntryMatchesItsAuditRecord(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	w.wantHistory(w.list().Changes)

	ctx := txn.WithActor(t.Context(), audit.Actor{Subject: "okta/00u1", Email: "ana@example.com"})
	req := apply(t, zones("a"))
	req.Reason = "ticket 7"
	applied := must.Get(w.Apply(ctx, txn.Caller(ctx), req))
	undone := w.undo(applied.Revision)

	page := w.list()
	w.wantHistory(page.Changes, undone, applied.Revision)
	if by := confighistory.Author(page.Changes[1]); by != "ana@example.com (okta/00u1)" || page.EndsAt != nil {
		t.Errorf("author = %q and EndsAt = %v, want \"ana@example.com (okta/00u1)\" and nil", by, page.EndsAt)
	}

	for i, reason := range []string{"undo " + applied.Revision.String() + ": a mistake", "ticket 7"} {
		change, records := page.Changes[i], w.auditLog.with("admin", "reason", reason)
		if change.Reason != reason || len(records) == 0 ||
			records[0].Detail["revision"] != state.RevisionOf(change.Revision).String() ||
			records[0].Detail["manifest"] != fmt.Sprintf("%x", change.DigestAfter) {
			t.Errorf("change %v has the audit records %+v, want one with the same reason, revision and manifest digest",
				change, records)
		}
	}
}

func TestConfigHistoryHasStablePaginationAndFilters(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	var want []store.Revision
	for i := range 4 {
		want = slices.Insert(want, 0, w.set(titledRoute("a", fmt.Sprint(i))))
		w.set(titledRoute("b", fmt.Sprint(i)) + zones("a"))
	}

	req := &iapmeshv1.ListConfigChangesRequest{Kind: "Route", Name: "a", PageSize: 2}
	for pageWant := range slices.Chunk(want, 2) {
		page := must.Get(w.service.ListConfigChanges(t.Context(), req))
		w.wantHistory(page.Changes, pageWant...)
		req.Before = page.NextBefore
		w.set(titledRoute("a", "between two pages"))
	}
	if req.Before != nil {
		t.Errorf("NextBefore of the last page = %v, want nil", req.Before)
	}

	var names []string
	for i := range 101 {
		names = append(names, fmt.Sprint("z", i))
	}
	large := w.set(zones(names...))
	listed := w.list().Changes[0]
	if len(listed.Resources) != 100 || listed.ResourceCount != 101 {
		t.Errorf("the summary lists %d of %d resources, want 100 of 101", len(listed.Resources), listed.ResourceCount)
	}
	wantKind(t, "reverse a summary", errOf2(confighistory.Reverse(listed, "")), fault.Internal, "without")
	if deleted := must.Get(w.reverse(large)).Request.Delete; len(deleted) != 101 {
		t.Errorf("the undo deletes %d resources, want 101", len(deleted))
	}
}

func TestUndoingChangesInReverseRestoresEachDigest(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	for seed := range uint64(3) {
		random := rand.New(rand.NewPCG(seed, 0))
		var revisions []store.Revision
		var digests [][]byte // the digest before each change
		exists := map[string]bool{}

		for range 15 {
			req := new(iapmeshv1.ApplyRequest)
			for _, n := range random.Perm(4)[:1+random.IntN(3)] {
				name := fmt.Sprint("r", n)
				exists[name] = !exists[name] || random.IntN(3) > 0
				if exists[name] {
					route := titledRoute(name, fmt.Sprint(random.IntN(3)))
					req.Resources = append(req.Resources, apply(t, route).Resources...)
				} else {
					req.Delete = append(req.Delete, "Route/"+name)
				}
			}

			before := w.digest()
			if at := w.send(req); !bytes.Equal(before, w.digest()) {
				revisions, digests = append(revisions, at), append(digests, before)
			}
		}

		for i, at := range slices.Backward(revisions) {
			w.undo(at)
			if !bytes.Equal(w.digest(), digests[i]) {
				t.Fatalf("seed %d: undoing change %d did not restore the previous digest", seed, i)
			}
		}
	}
}

func TestConfigHistoryKeepsSeparateEntriesForIdenticalConfigs(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	a, b := w.set(titledRoute("r", "A")), w.set(titledRoute("r", "B"))
	digestOfB := w.digest()
	aAgain := w.set(titledRoute("r", "A"))
	w.wantHistory(w.list().Changes, aAgain, b, a)

	wantKind(t, "undo B", errOf2(w.reverse(b)), fault.Conflict, "revision "+aAgain.String()+", by admin/ana")
	w.undo(aAgain)
	if !bytes.Equal(w.digest(), digestOfB) {
		t.Error("undoing the second A did not restore B")
	}
}

func TestUndoNeverOverwritesLaterChange(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	w.set(titledRoute("updated", "old") + titledRoute("deleted", "old"))

	for name, at := range map[string]store.Revision{
		"created": w.set(titledRoute("created", "new") + zones("a")),
		"updated": w.set(titledRoute("updated", "new") + zones("b")),
		"deleted": w.remove("Route/deleted"),
	} {
		planned := must.Get(w.reverse(at))
		w.set(titledRoute(name, "later"))
		latest := w.set(titledRoute(name, "latest"))
		digest := w.digest()

		wantKind(t, name, errOf2(w.reverse(at)), fault.Conflict, "again in revision "+latest.String())
		wantKind(t, name, errOf2(w.Apply(t.Context(), "admin/ana", planned.Request)), fault.Conflict, name)
		if !bytes.Equal(w.digest(), digest) {
			t.Errorf("%s: the refused undo changed the configuration", name)
		}
	}
}

func TestSnapshotRestoreAppearsInConfigHistoryAndCanBeUndone(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	unconfigured := w.saveSnapshot()
	a := w.set(titledRoute("r", "A"))
	withA := w.saveSnapshot()
	b := w.set(titledRoute("r", "B"))
	digestOfB := w.digest()

	restored := w.restoreSnapshot(withA)
	wantKind(t, "undo B", errOf2(w.reverse(b)), fault.Conflict, "by a snapshot restore")
	undone := w.undo(restored)

	emptied := w.restoreSnapshot(unconfigured)
	refilled := w.undo(emptied)

	page := w.list()
	w.wantHistory(page.Changes, refilled, emptied, undone, restored, b, a)
	if !bytes.Equal(w.digest(), digestOfB) || page.EndsAt != nil {
		t.Errorf("digest = %x, want %x; EndsAt = %v, want nil", w.digest(), digestOfB, page.EndsAt)
	}
}

func TestConfigHistorySurvivesStoreMigrationAndRecovery(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	check := func(when string) {
		for name, entries := range map[string][]store.Entry{
			"migration": w.everything(), "recovery": must.Get(w.survivor().Plan()).Entries,
		} {
			if diff := cmp.Diff(w.list(), w.listAfterCopy(entries), protocmp.Transform()); diff != "" {
				t.Errorf("a %s %s changed the history:\n%s", name, when, diff)
			}
		}
	}

	w.set(titledRoute("r", "A"))
	withA := w.saveSnapshot()
	w.set(titledRoute("r", "B"))
	check("after an apply")

	w.restoreSnapshot(withA)
	check("after a restore")
}

func TestConfigHistoryEndsAtMissingOrDamagedRecord(t *testing.T) {
	t.Parallel()
	damaged := func(spoil func(record []byte) []byte) func(*historyWorld) store.Revision {
		return func(w *historyWorld) store.Revision {
			at := w.set(titledRoute("r", "C"))
			entries, _, err := w.engine.List(w.t.Context(), state.PrefixPastManifest)
			must.Do(w.t, err)

			last := entries[len(entries)-1]
			last.Value = spoil(last.Value)
			must.Get(w.engine.Commit(w.t.Context(), store.Txn{Puts: []store.Entry{last}}))
			return at
		}
	}

	for name, changeWithGap := range map[string]func(*historyWorld) store.Revision{
		// The previous change is to the same route, so all remaining digests match.
		"too large to keep": func(w *historyWorld) store.Revision {
			return w.storeUnchecked(titledRoute("r", "C"), strings.Repeat("x", store.MaxBytes-16<<10))
		},
		"undecodable": damaged(func([]byte) []byte { return []byte{0xff} }),
		"wrong digest": damaged(func(record []byte) []byte {
			return slices.Concat(record, must.Get(proto.Marshal(&iapmeshv1.PastManifest{Digest: []byte{1}})))
		}),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := startHistory(t)
			w.set(titledRoute("r", "A"))
			earlier := w.set(titledRoute("r", "B"))
			gap := changeWithGap(w)
			later := w.set(zones("z"))

			for _, page := range []*iapmeshv1.ListConfigChangesResponse{w.list(), w.listAfterCopy(w.everything())} {
				w.wantHistory(page.Changes, later, gap)
				if !page.Changes[1].Baseline || !state.RevisionOf(page.EndsAt).Same(gap) {
					t.Errorf("the history does not end at %v: %v", gap, page)
				}
			}

			wantKind(t, "undo at the gap", errOf2(w.reverse(gap)), fault.Invalid, "the history ends there")
			wantKind(t, "undo before it", errOf2(w.reverse(earlier)), fault.NotFound, "does not reach back")
			w.undo(later)
		})
	}
}

// storeUnchecked makes one resource the whole configuration, without the checks of Apply.
func (w *historyWorld) storeUnchecked(yaml, reason string) store.Revision {
	r := apply(w.t, yaml).Resources[0]
	hash := resource.HashOf(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec)

	return must.Get(w.Act(w.t.Context(), "store", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		t.Put(state.PutBlob(hash, r))
		m := &iapmeshv1.Manifest{By: "admin/ana", At: state.Stamp(t.Now),
			Entries: []*iapmeshv1.ManifestEntry{{Kind: r.Kind, Name: r.Name, Hash: hash[:]}}}
		return t.ReplaceManifest(state.PutManifest(m).Value, &iapmeshv1.ApplyRequest{Reason: reason})
	}))
}

func TestUndoNeverLeaksLosesOrRestoresPrivateKey(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	hiddenAndRefused := func(at store.Revision) {
		t.Helper()
		for _, role := range []keyring.AdminRole{keyring.Viewer, keyring.Owner} {
			resp := must.Get(w.service.GetConfigChange(txn.WithRole(t.Context(), role),
				&iapmeshv1.GetConfigChangeRequest{Revision: state.RevisionProto(at)}))
			if text := resp.String(); strings.Contains(text, "SECRET") || !strings.Contains(text, "private key") {
				t.Errorf("GetConfigChange as %s = %s, want the private key replaced by a placeholder", role, text)
			}
		}
		wantKind(t, "undo", errOf2(w.reverse(at)), fault.Invalid, "Route/r contains a private key")
	}

	route := titledRoute("r", "A")
	w.set(route)
	hiddenAndRefused(w.storeUnchecked(route+`tags: {a: "-----BEGIN PRIVATE KEY-----\nSECRET"}`, ""))

	withKey := w.digest()
	w.undo(w.set(zones("unrelated")))
	if !bytes.Equal(w.digest(), withKey) {
		t.Error("undoing an unrelated change altered the route with the key")
	}

	hiddenAndRefused(w.set(route))
}

func TestUndoDoesNotAffectSecretsKeysOrRevocations(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	key := w.issue(nil)
	must.Get(w.Secrets.SetSecret(t.Context(), "admin/ana", "token", []byte("value")))
	w.set("kind: Service\nname: ci\n")
	at := w.remove("Service/ci")

	secretDeleted := must.Get(w.DeleteSecret(t.Context(), "admin/ana", "token"))
	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana", revokeKey(key.ID()))
	must.Do(t, err)
	must.Do(t, revokeUser(w.fixture, "bob"))
	wantKind(t, "undo a secret", errOf2(w.reverse(secretDeleted)), fault.NotFound, "no resource was changed")

	undo := must.Get(w.reverse(at))
	if len(undo.Warnings) != 1 || !strings.Contains(undo.Warnings[0], "Service/ci is created again") {
		t.Errorf("undo warnings = %q, want one that Service/ci is created again", undo.Warnings)
	}
	w.send(undo.Request)

	after := w.view().Keyring
	if after.Keys[key.ID()].RevokedAt.IsZero() || after.Revocations[keyring.RevokeSubject]["okta/bob"] == nil {
		t.Error("the undo lifted a revocation")
	}
	wantKind(t, "the secret", errOf2(w.DeleteSecret(t.Context(), "admin/ana", "token")), fault.NotFound, "")
}

func TestUndoWarnsAboutTerraformAndKeepsOwner(t *testing.T) {
	t.Parallel()
	w := startHistory(t)
	wantWarning := func(at store.Revision, ref string) {
		t.Helper()
		got := must.Get(w.reverse(at)).Warnings
		if len(got) != 1 || !strings.HasPrefix(got[0], ref+" is managed by Terraform") {
			t.Errorf("the warnings are %q, want one about %s", got, ref)
		}
	}

	created, updated := w.set(titledRoute("r", "A")), w.set(titledRoute("r", "B")+zones("manual"))
	adopt := apply(t, titledRoute("r", "B"))
	adopt.Owners = map[string]string{"Route/r": "state"}
	w.send(adopt)
	w.wantHistory(w.list().Changes, updated, created)

	wantWarning(updated, "Route/r")
	w.undo(updated)
	if e := must.Get(w.Resources(t.Context(), "", "")).Manifest.Entries[0]; e.Owner != "state" {
		t.Errorf("manifest entry after the undo = %v, want the owner \"state\" kept", e)
	}

	unowned := apply(t, zones("z")) // as the provider of release 0.4 writes it
	unowned.Resources[0].Source = "terraform"
	wantWarning(w.send(unowned), "Zone/z")
	wantWarning(w.remove("Zone/z"), "Zone/z")
}
