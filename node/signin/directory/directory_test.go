package directory_test

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"unicode"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fakeRecords is an in-memory record store with a Mirror on top. Each record holds the subject of a
// session.
type fakeRecords struct {
	*directory.Mirror
	t         *testing.T
	stopWatch chan struct{}

	mu             sync.Mutex
	values         map[string]string
	changed        func([]string)
	term           store.Term
	failure        error
	scans, decodes int
}

func newFakeRecords(t *testing.T) *fakeRecords {
	e := &fakeRecords{t: t, values: map[string]string{"1": "ana", "2": "bob"}, stopWatch: make(chan struct{})}
	e.Mirror = directory.NewMirror(directory.Config{Records: e, Term: func() store.Term { return e.term },
		Decode: func(r store.Entry) (*directory.Entry, error) {
			if string(r.Value) == "unavailable" {
				return nil, fault.New(fault.Unavailable, "no secret yet")
			}
			e.decodes++
			return directory.NewEntry(directory.Session, r.Key,
				&iapmeshv1.SignIn{Identity: &iapmeshv1.UserIdentity{Subject: string(r.Value)}}), nil
		}})
	return e
}

func (e *fakeRecords) Record(_ context.Context, key string) ([]byte, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.values[key] == "" {
		return nil, fault.New(fault.NotFound, "no such record")
	}
	return []byte(e.values[key]), e.failure
}

func (e *fakeRecords) Records(context.Context) iter.Seq2[store.Entry, error] {
	return func(yield func(store.Entry, error) bool) {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.scans++
		for _, key := range slices.Sorted(maps.Keys(e.values)) {
			if e.values[key] != "" && !yield(store.Entry{Key: key, Value: []byte(e.values[key])}, e.failure) {
				return
			}
		}
	}
}

func (e *fakeRecords) WriteRecords(_ context.Context, t store.Txn) error {
	e.set(t.Puts[0].Key, string(t.Puts[0].Value))
	return store.ErrInDoubt
}

func (e *fakeRecords) WatchRecords(ctx context.Context, changed func([]string)) error {
	e.mu.Lock()
	e.changed = changed
	changed(nil)
	e.mu.Unlock()

	select {
	case <-ctx.Done():
	case <-e.stopWatch:
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	e.changed = nil
	return nil
}

// set simulates a write by another node. An empty subject deletes the record.
func (e *fakeRecords) set(key, subject string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.values[key] = subject
	if e.changed != nil {
		e.changed([]string{key})
	}
}

func subjects(s *directory.Snapshot) (all []string) {
	for e := range s.Sessions() {
		all = append(all, e.Subject)
	}
	return all
}

func (e *fakeRecords) wantSnapshot(want string) *directory.Snapshot {
	e.t.Helper()
	s, err := e.Snapshot(e.t.Context())
	if err != nil {
		e.t.Fatal(err)
	}
	if got := fmt.Sprintf("%v, %d scans, %d decoded", subjects(s), e.scans, e.decodes); got != want {
		e.t.Errorf("snapshot = %s, want %s", got, want)
	}
	return s
}

func TestFollowerReadsOnlyChangedRecords(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		e := newFakeRecords(t)
		go e.Run(t.Context())
		synctest.Wait()
		first := e.wantSnapshot("[ana bob], 1 scans, 2 decoded")

		e.set("1", "")
		e.set("3", "eve")
		e.wantSnapshot("[bob eve], 1 scans, 3 decoded")
		if got := subjects(first); !slices.Equal(got, []string{"ana", "bob"}) {
			t.Errorf("an earlier snapshot changed to %v, want it to stay [ana bob]", got)
		}

		e.stopWatch <- struct{}{}
		synctest.Wait()
		e.set("2", "")
		e.wantSnapshot("[eve], 2 scans, 3 decoded")

		e.set("3", "joe") // written before the next watch starts
		time.Sleep(time.Minute)
		synctest.Wait()
		e.wantSnapshot("[joe], 3 scans, 4 decoded")
	})
}

func TestLeaderSeesAllWritesWithoutAWatch(t *testing.T) {
	t.Parallel()
	e := newFakeRecords(t)
	wantSnapshotError := func() {
		t.Helper()
		e.failure = fault.New(fault.Unavailable, "no answer")
		if _, err := e.Snapshot(t.Context()); err == nil {
			t.Error("Snapshot succeeded although the read failed, want an error")
		}
		e.failure = nil
	}

	e.term = 1
	wantSnapshotError()
	e.wantSnapshot("[ana bob], 2 scans, 2 decoded")

	_ = e.Mirror.Records().WriteRecords(t.Context(), store.Txn{Puts: []store.Entry{{Key: "2", Value: []byte("eve")}}})
	wantSnapshotError()
	e.wantSnapshot("[ana eve], 2 scans, 3 decoded")

	e.set("1", "joe") // written by the leader of term 2
	e.term = 3
	e.wantSnapshot("[joe eve], 3 scans, 4 decoded")
}

func TestInterruptedScanResumesAndSeesLaterChanges(t *testing.T) {
	t.Parallel()
	e := newFakeRecords(t)
	e.values = map[string]string{"1": "ana", "2": "bob", "4": "eve", "5": "joe", "6": "unavailable"}
	if _, err := e.Snapshot(t.Context()); err == nil {
		t.Fatal("Snapshot succeeded although the scan was interrupted, want an error")
	}

	e.values = map[string]string{"2": "bob", "3": "kim", "4": "lee"}
	e.wantSnapshot("[bob kim lee], 2 scans, 6 decoded")
}

func TestEntryKeepsEveryFieldOfAUser(t *testing.T) {
	t.Parallel()
	at := func(s int64) *timestamppb.Timestamp { return &timestamppb.Timestamp{Seconds: s, Nanos: 7} }
	who := &iapmeshv1.UserIdentity{Subject: "okta/ana", Email: "Ana@example.com", Name: "Ana", AuthTime: at(1),
		Groups: []string{"okta/eng"}, GroupsUnknown: true, GroupsAmong: "digest", Amr: []string{"pwd"},
		UnverifiedEmail: "a@example.org", Claims: map[string]string{"uid": "ana"}, Acr: []string{"phr"},
		Device: &iapmeshv1.Device{Id: "C1"}, GroupsCause: "scope"}
	fields := who.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if !who.ProtoReflect().Has(fields.Get(i)) {
			t.Errorf("field %s is not set here: add it to Entry and to this test", fields.Get(i).Name())
		}
	}

	scratch := new(iapmeshv1.SignIn)
	for _, want := range []*iapmeshv1.SignIn{
		{SessionId: "1", Identity: who, NodeId: "n", SourceAddress: "::1", SignedInAt: at(2), CheckedAt: at(3),
			ProviderEndedAt: at(4), AuthTimeSigned: true},
		{SessionId: "2", Identity: &iapmeshv1.UserIdentity{Subject: "okta/bob"}},
	} {
		if got := directory.NewEntry(directory.User, want.SessionId, want).Into(scratch); !proto.Equal(got, want) {
			t.Errorf("sign-in after the round trip = %v, want %v", got, want)
		}
	}
}

func TestFoldIgnoresLetterCase(t *testing.T) {
	t.Parallel()
	for r := range rune(0x20000) {
		key := directory.Fold(string(r))
		if directory.Fold(string(unicode.SimpleFold(r))) != key || directory.Fold(strings.ToLower(string(r))) != key {
			t.Errorf("Fold(%U) differs from Fold of the same letter in another case", r)
		}
	}
}

func TestDecodeAndScansShareDecodedEntries(t *testing.T) {
	t.Parallel()
	e := newFakeRecords(t)
	decode := func(key, subject string) {
		t.Helper()
		got, err := e.Decode(t.Context(), store.Entry{Key: key, Value: []byte(subject)})
		if err != nil || got.Subject != subject {
			t.Fatalf("Decode = %v, %v; want subject %s", got, err, subject)
		}
	}

	decode("2", "outdated")
	decode("3", "deleted")
	e.wantSnapshot("[ana bob], 1 scans, 4 decoded")

	e.term = 1 // after a failover, unchanged records are not decoded again
	decode("1", "ana")
	decode("2", "bob")
	e.wantSnapshot("[ana bob], 2 scans, 4 decoded")

	decode("1", "outdated")
	_ = e.Mirror.Records().WriteRecords(t.Context(), store.Txn{Puts: []store.Entry{{Key: "2", Value: []byte("eve")}}})
	e.wantSnapshot("[ana eve], 2 scans, 6 decoded")
}

func TestSessionEntryKeepsProviderSessionIdentifiers(t *testing.T) {
	t.Parallel()
	scratch := new(iapmeshv1.SignIn)
	for _, want := range []*iapmeshv1.SignIn{
		{SessionId: "1", ProviderSession: "sid", Browser: "b", Revision: &iapmeshv1.Revision{Epoch: 1, Index: 2},
			Identity: &iapmeshv1.UserIdentity{Subject: "okta/ana", UnverifiedEmail: "Ana@example.com"}},
		{SessionId: "2", Revision: &iapmeshv1.Revision{}, Identity: &iapmeshv1.UserIdentity{Subject: "okta/bob"}},
	} {
		if got := directory.NewEntry(directory.Session, want.SessionId, want).Into(scratch); !proto.Equal(got, want) {
			t.Errorf("sign-in after the round trip = %v, want %v", got, want)
		}
	}
}

func TestSearchIgnoresLetterCase(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]bool{"": true, "aNA": true, "a öZ": true, "anaö": false, "bob": false} {
		if got := directory.NewSearch(text).In("Ana", "Öz"); got != want {
			t.Errorf("search for %q in Ana Öz = %v, want %v", text, got, want)
		}
	}
	if s := directory.NewSearch("aZ"); !s.In("Diaz") || !s.In("AZ") || s.In("A") {
		t.Error("search for \"aZ\": want a match in \"Diaz\" and \"AZ\", and none in \"A\"")
	}
}
