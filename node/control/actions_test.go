package control_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

var errFull = fault.New(fault.Exhausted, "the spool of the test is full")

// fullLog is an audit log that a test can mark as full, so that it rejects records.
type fullLog struct {
	*auditLog
	full    atomic.Bool
	tooLong atomic.Int64 // if set, records of this length or more are rejected
	gaps    atomic.Int64
}

func (l *fullLog) Admits(r *audit.Record) error {
	tooLong := int(l.tooLong.Load())
	if l.full.Load() || tooLong > 0 && len(r.AppendJSON(nil)) >= tooLong {
		return errFull
	}
	return nil
}

func (l *fullLog) Record(ctx context.Context, r *audit.Record) error {
	if err := l.Admits(r); err != nil {
		return err
	}
	return l.auditLog.Record(ctx, r)
}

func (l *fullLog) Gap(string) { l.gaps.Add(1) }

// withFullLog installs a fullLog. Call it before the fixture starts.
func (w *fixture) withFullLog() *fullLog {
	log := &fullLog{auditLog: w.auditLog}
	w.configure(func(c *control.Config) { c.AuditLog = log })
	return log
}

func (w *fixture) pendingRecords() []store.Entry {
	w.t.Helper()
	entries, _, err := w.engine.List(w.t.Context(), state.PrefixAuditPending)
	must.Do(w.t, err)
	return entries
}

func (w *fixture) awaitRecords() {
	w.t.Helper()
	waittest.Eventually(w.t, "no audit record is pending", func() bool { return len(w.pendingRecords()) == 0 })
}

// hasPendingRecord reports whether a transaction stores a pending audit record that contains text.
func hasPendingRecord(t store.Txn, text string) bool {
	return slices.ContainsFunc(t.Puts, func(e store.Entry) bool {
		return strings.HasPrefix(e.Key, state.PrefixAuditPending) && strings.Contains(string(e.Value), text)
	})
}

func TestChangeWithoutAuditActionIsRejected(t *testing.T) {
	t.Parallel()
	w := start(t)

	for says, declare := range map[string]func(*txn.Tx){
		"names no action": func(*txn.Tx) {},
		"has no row":      func(t *txn.Tx) { t.Record(0, "admin/ana", nil) },
	} {
		_, err := w.Act(t.Context(), "change", func(t *txn.Tx) error {
			t.Put(store.Entry{Key: "new/thing", Value: []byte("x")})
			declare(t)
			return nil
		})
		wantKind(t, says, err, fault.Internal, says)
	}

	_, err := w.engine.Get(t.Context(), "new/thing")
	wantKind(t, "the change", err, fault.NotFound, "")
}

// A rejected record uses no space in the log. If its action were still admitted, the action could be
// repeated without limit.
func TestChangeIsRefusedIfRevisionMakesAuditRecordTooLong(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	w.lead(w.Controller)

	must.Do(t, w.setSecret("one", []byte("x")))
	written := log.with(audit.KindAdmin, "name", "one")[0]
	log.tooLong.Store(int64(len(written.AppendJSON(nil))))

	wantKind(t, "set a secret", w.setSecret("two", []byte("x")), fault.Exhausted, "nothing was done")
}

func TestChangeAndAuditRecordAreAtomicAcrossLeaderFailure(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	stop := w.lead(w.Controller)

	for name, committed := range map[string]bool{"lost": false, "kept": true} {
		w.engine.setCommitHook(func(c store.Txn) (bool, error) {
			if !hasPendingRecord(c, name) {
				return false, nil
			}
			log.full.Store(true) // keep this leader from writing any more records
			return committed, store.ErrInDoubt
		})
		log.full.Store(false)
		if err := w.setSecret(name, []byte("x")); !errors.Is(err, store.ErrInDoubt) {
			t.Fatalf("SetSecret(%s): got error %v, want ErrInDoubt", name, err)
		}
	}

	stop()
	w.engine.setCommitHook(nil)
	log.full.Store(false)
	w.configure(func(*control.Config) {})
	w.start().awaitRecords()

	for name, want := range map[string]int{"lost": 0, "kept": 1} {
		stored := w.view().Keyring.Secrets["proxies/user-"+name] != nil
		if got := len(log.with(audit.KindAdmin, "name", name)); got != want || stored != (want == 1) {
			t.Errorf("secret %s: %d audit records, want %d; stored = %t, want it stored only if it has a record",
				name, got, want, stored)
		}
	}
}

func TestPendingAuditRecordIsWrittenOnceDespiteFailedDeletes(t *testing.T) {
	t.Parallel()
	w := start(t)
	var failures atomic.Int64
	w.engine.setCommitHook(func(c store.Txn) (bool, error) {
		if len(c.Deletes) > 0 && failures.Add(1) <= 3 {
			return false, store.ErrInDoubt
		}
		return false, nil
	})

	must.Do(t, revokeUser(w, "eve"))
	w.awaitRecords()
	if got := w.auditLog.with(audit.KindRevocation, "action", "revoke.user"); len(got) != 1 {
		t.Errorf("audit records of the revocation = %d, want 1", len(got))
	}
}

func TestApplyIsAuditedBeforeProvidersAreChecked(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	records := -1
	w.configure(func(c *control.Config) {
		c.CheckProvider = func(context.Context, *resource.IdentityProvider, []string) []string {
			records = len(w.auditLog.with(audit.KindAdmin, "action", "apply"))
			return nil
		}
	})

	must.Do(t, errOf2(w.start().Apply(t.Context(), "admin/ana", apply(t, strings.Split(requestsYAML, "{kind: Temp")[0]+
		"{kind: Route, name: a, hosts: [a.example.com], upstreams: [{url: 'http://127.0.0.1:1'}]}"))))
	if records != 1 {
		t.Errorf("apply records at the time of the provider check = %d, want 1", records)
	}
}

func TestDelayedAuditRecordKeepsItsTimeAndRevision(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	w.start()

	log.full.Store(true)
	warns := func(text string) bool {
		return slices.ContainsFunc(w.Warnings(t.Context(), w.view()),
			func(w *iapmeshv1.Warning) bool { return strings.Contains(w.Text, text) })
	}
	if !warns("spool") {
		t.Error("status does not warn of the full spool")
	}

	when, features := w.clock.now(), w.view().FeaturesInUse()
	at, err := w.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, "okta/eve", false)
	must.Do(t, err)
	if now := w.view().FeaturesInUse(); !slices.Equal(now, features) {
		t.Errorf("features in use after a revocation = %v, want them unchanged: %v", now, features)
	}
	waittest.Eventually(w.t, "the status warns that records are still queued", func() bool { return warns("records are still queued") })

	w.clock.advance(time.Hour)
	log.full.Store(false)
	w.awaitRecords()
	got := log.with(audit.KindRevocation, "action", "revoke.user")
	if len(got) != 1 || !got[0].Time.Equal(when) || got[0].Detail["revision"] != at.String() || got[0].Detail["of"] == "" {
		t.Errorf("audit records = %+v, want one with time %s and revision %s, marked as late", got, when, at)
	}
	waittest.Eventually(w.t, "the status no longer warns about the spool", func() bool { return !warns("spool") })
}

func TestExcessPendingAuditRecordsAreLoggedAsGap(t *testing.T) {
	t.Parallel()
	for by, repeated := range map[string]string{"node/px": "revoke.session", "admin/script": "apply"} {
		t.Run(repeated, func(t *testing.T) {
			t.Parallel()
			w := newFixture(t)
			log := w.withFullLog()
			log.full.Store(true)
			w.start()
			// These two records are the oldest, and the flood must not evict them.
			must.Do(t, revokeUser(w, "eve"))
			csr, err := keyring.NewCSR(newKey(t))
			must.Do(t, err)
			must.Do(t, errOf2(w.Provision.RecoverOwner(t.Context(), w.firstNode.id(),
				&iapmeshv1.RecoverOwnerRequest{Name: "rescue", Csr: csr})))

			const times = 1100
			w.floodPending(times, audit.Record{Kind: audit.KindRevocation, Time: w.clock.now(),
				Actor: audit.Actor{Subject: by}, Detail: map[string]string{"action": repeated}})
			waittest.Eventually(w.t, "at most 1000 records are pending", func() bool { return len(w.pendingRecords()) <= 1000 })

			log.full.Store(false)
			w.awaitRecords()
			counted := 0
			for _, r := range log.with(audit.KindGap, "action", "") {
				counted += int(r.Gap.Count)
			}
			written := len(log.with(audit.KindRevocation, "action", repeated))
			if counted == 0 || counted+written < times {
				t.Errorf("%d records were written and %d counted in gaps, want a gap and at least %d in total",
					written, counted, times)
			}

			if len(log.with(audit.KindRevocation, "action", "revoke.user")) != 1 ||
				len(log.with(audit.KindAdmin, "action", "admin.recover")) != 1 {
				t.Error("the flood evicted the revoke.user or admin.recover record, want both written once")
			}
		})
	}
}

// floodPending stores the given number of copies of a pending record, ordered after all other pending
// records.
func (w *fixture) floodPending(times int, r audit.Record) {
	value, err := proto.Marshal(wrapperspb.Bytes(r.AppendJSON(nil)))
	must.Do(w.t, err)
	var flood []store.Entry
	for i := range times {
		flood = append(flood, store.Entry{Key: fmt.Sprintf("%sf%04d", state.PrefixAuditPending, i), Value: value})
	}

	for batch := range slices.Chunk(flood, store.MaxOps) {
		w.commit(store.Txn{Puts: batch})
	}
}

func TestDamagedOrRejectedAuditRecordIsLoggedAsGap(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	w.start().write(store.Entry{Key: state.PrefixAuditPending + "damaged", Value: []byte("\xff")})
	w.awaitRecords()

	log.full.Store(true)
	w.Note(t.Context(), action.Transfer, "admin/ana", nil)
	if gaps := len(log.with(audit.KindGap, "action", "")); gaps != 1 || log.gaps.Load() != 1 {
		t.Errorf("got %d gaps for the damaged record and %d for the rejected note, want one each", gaps, log.gaps.Load())
	}
}

func TestAuditRecordOfLargestApplyIsNotTruncated(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, err := w.Act(t.Context(), "change", func(t *txn.Tx) error {
		t.Put(store.Entry{Key: "new/thing", Value: make([]byte, store.MaxBytes-16<<10)})
		t.Record(action.Apply, "admin/ana", map[string]string{"changes": strings.Repeat("x", 60<<10)})
		return nil
	})
	must.Do(t, err)

	if got := w.auditLog.with(audit.KindAdmin, "action", "apply"); len(got) != 1 || len(got[0].Detail["changes"]) != 60<<10 {
		t.Errorf("got %d apply records, want one with its details untruncated", len(got))
	}
}

func TestFullAuditLogAllowsOnlyDeletionsThatGrantNoAccess(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()

	route := func(name, more string) string {
		return fmt.Sprintf("---\n{kind: Route, name: %s, upstreams: [{url: 'http://127.0.0.1:1'}], %s}\n", name, more)
	}
	must.Do(t, errOf2(w.start().Apply(t.Context(), "admin/ana", apply(t, strings.Split(requestsYAML, "---\n{kind: Temp")[0]+
		route("alone", "hosts: [alone.example.com]")+route("site", "hosts: [site.example.com]")+
		route("admin", "hosts: [site.example.com], path: /admin")+
		route("all", "hosts: ['*.apps.example.com']")+route("one", "hosts: [one.apps.example.com]")+
		"---\n{kind: Policy, name: no, cedar: '@id(\"no\") forbid (principal, action, resource);'}\n"))))

	log.full.Store(true)
	for _, tc := range []struct {
		ref   resource.Ref
		works bool
	}{
		{resource.Ref{Kind: "Route", Name: "admin"}, false}, // the route "site" would take over its requests
		{resource.Ref{Kind: "Route", Name: "one"}, false},
		{resource.Ref{Kind: "Policy", Name: "no"}, false},
		{resource.Ref{Kind: "Route", Name: "all"}, true},
		{resource.Ref{Kind: "Route", Name: "alone"}, true},
	} {
		if _, err := w.Delete(t.Context(), "admin/ana", tc.ref); (err == nil) != tc.works || err != nil && !errors.Is(err, errFull) {
			t.Errorf("Delete(%s) with a full audit log: got error %v, want success = %t (otherwise errFull)",
				tc.ref, err, tc.works)
		}
	}
}

func TestFullAuditLogAllowsStricterRouteRules(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	w.start()

	const (
		route = "kind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\n"
		a, b  = "{anyone: true, paths: [/a/]}", "{anyone: true, paths: [/b/]}"
		x, y  = "{paths: [/a/x/]}", "{paths: [/a/y/]}"
	)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, route+"allow: ["+a+", "+b+"]\ndeny: ["+x+"]"))))

	log.full.Store(true)
	for _, tc := range []struct {
		name, rules string
		works       bool
	}{
		{"another deny instead", "allow: [" + a + ", " + b + "]\ndeny: [" + y + "]", false},
		{"another field, too", "allow: [" + a + "]\ndeny: [" + x + "]\nexact_paths: true", false},
		{"one more deny", "allow: [" + a + ", " + b + "]\ndeny: [" + y + ", " + x + "]", true},
		{"one allow less", "allow: [" + a + "]\ndeny: [" + y + ", " + x + "]", true},
		{"that allow again", "allow: [" + a + ", " + b + "]\ndeny: [" + y + ", " + x + "]", false},
		{"no deny", "allow: [" + a + "]", false},
	} {
		_, err := w.Apply(t.Context(), "admin/ana", apply(t, route+tc.rules))
		if (err == nil) != tc.works || err != nil && !errors.Is(err, errFull) {
			t.Errorf("%s: Apply with a full audit log returned error %v, want success = %t (otherwise errFull)",
				tc.name, err, tc.works)
		}
	}
}

func TestCertificateIsStoredAndRecordedDespiteFullAuditLog(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	log.full.Store(true)
	w.start()

	for _, ending := range []string{".key", ".crt"} {
		must.Do(t, w.Secrets.PutACME(t.Context(), "proxies",
			"acme:certificates:ca:wildcard_.example.com:wildcard_.example.com"+ending, []byte("x"), false))
	}

	log.full.Store(false)
	w.awaitRecords()
	if got := log.with(audit.KindRotation, "action", "certificate.obtain"); len(got) != 1 || got[0].Detail["host"] != "*.example.com" {
		t.Errorf("certificate.obtain records = %+v, want one for *.example.com", got)
	}
}

func TestPartlyFailedActionWritesOneAuditRecordOfCompletedWork(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.engine.setCommitHook(func(c store.Txn) (bool, error) {
		if hasPendingRecord(c, "a b c") {
			return false, store.ErrInDoubt
		}
		return false, nil
	})

	series := w.Series()
	for _, nodes := range []string{"a", "a b", "a b c"} {
		_, err := series.Act(t.Context(), "revoke", func(t *txn.Tx) error {
			t.Put(store.Entry{Key: "new/thing", Value: []byte(nodes)})
			t.Record(action.RevokeKey, "admin/ana", map[string]string{"nodes": nodes})
			return nil
		})
		if (err != nil) != (nodes == "a b c") {
			t.Fatalf("commit for nodes %q: got error %v, want only the last commit to fail", nodes, err)
		}
		must.Do(t, w.WritePending(t.Context(), w.view()))
	}

	series.End(t.Context())
	w.awaitRecords()
	if got := w.auditLog.with(audit.KindRevocation, "action", "key.revoke"); len(got) != 1 || got[0].Detail["nodes"] != "a b" {
		t.Errorf("key.revoke records = %+v, want one that lists the nodes a and b", got)
	}
}
