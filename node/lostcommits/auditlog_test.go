package lostcommits_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/lostcommits"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fakeAggregator is an audit aggregator that returns canned responses.
type fakeAggregator struct {
	iapmeshv1.AuditServiceClient
	queried []*iapmeshv1.QueryResponse
	fetched []*iapmeshv1.FetchResponse
}

type cannedStream[M any] struct {
	grpc.ClientStream
	left []*M
}

func (s *cannedStream[M]) Recv() (*M, error) {
	if len(s.left) == 0 {
		return nil, io.EOF
	}
	m := s.left[0]
	s.left = s.left[1:]
	return m, nil
}

func (t fakeAggregator) Query(
	context.Context, *iapmeshv1.QueryRequest, ...grpc.CallOption,
) (grpc.ServerStreamingClient[iapmeshv1.QueryResponse], error) {
	return &cannedStream[iapmeshv1.QueryResponse]{left: t.queried}, nil
}

func (t fakeAggregator) Fetch(
	context.Context, *iapmeshv1.FetchRequest, ...grpc.CallOption,
) (grpc.ServerStreamingClient[iapmeshv1.FetchResponse], error) {
	return &cannedStream[iapmeshv1.FetchResponse]{left: t.fetched}, nil
}

// The leader must verify signatures. Otherwise a compromised aggregator could lock everyone out by forging
// revocation records in the name of control nodes.
func TestLeaderRestoresOnlyDenialsSignedByControlNodes(t *testing.T) {
	t.Parallel()
	begun := time.Now().Add(-time.Hour).Truncate(time.Millisecond)
	run := audit.Run(uint64(begun.UnixMilli())<<16 | 7)
	key, thief := ed25519.NewKeyFromSeed(make([]byte,
		32)), ed25519.NewKeyFromSeed([]byte(strings.Repeat("x", 32)))
	began := txn.Inherited{Revision: revision.Revision{Epoch: 1, Term: 9, Index: 40}, Since: time.Now()}

	record := func(at string) []byte {
		r := audit.Record{
			Kind: audit.KindRevocation, Time: begun.Add(time.Second), Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "yes", "revision": at},
		}
		return r.AppendJSON(nil)
	}

	for name, tc := range map[string]struct {
		signed, shown []byte // the record that the checkpoint covers, and the record that the aggregator returns
		by            ed25519.PrivateKey
		denials       int
	}{
		"signed by its node":            {record("1.41"), record("1.41"), key, 1},
		"that the leader knows":         {record("1.40"), record("1.40"), key, 0},
		"signed by the aggregator":      {record("1.41"), record("1.41"), thief, 0},
		"changed after it was signed":   {record("1.39"), record("1.41"), key, 0},
		"that no checkpoint covers yet": {nil, record("1.41"), key, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			auditLog := fakeAggregator{queried: []*iapmeshv1.QueryResponse{
				{Id: audit.ID{Node: "n-control", Run: run.String()}.String(), Record: tc.shown},
			}}
			frame := audit.AppendFrame(nil, audit.Frame{Run: run, Body: tc.shown})
			auditLog.fetched = append(auditLog.fetched, &iapmeshv1.FetchResponse{
				Node: "n-control", Run: run.String(), Part: &iapmeshv1.FetchResponse_Frames{Frames: frame},
			})
			if tc.signed != nil {
				tree := audit.NewTree()
				tree.Append(audit.LeafHash(tc.signed))
				c := audit.Checkpoint{
					Mesh: "m", Node: "n-control", Run: run, Size: 1, Root: tree.Root(), Time: begun.Add(2 * time.Second),
				}
				note, err := c.Sign(audit.SignWith(tc.by))
				if err != nil {
					t.Fatal(err)
				}
				auditLog.fetched = append(auditLog.fetched, &iapmeshv1.FetchResponse{
					Node: "n-control", Run: run.String(), Part: &iapmeshv1.FetchResponse_Checkpoint{Checkpoint: note},
				})
			}

			writer := &audit.Writer{Node: "n-control", Control: true}
			public := key.Public().(ed25519.PublicKey)
			denials, err := lostcommits.RestoredDenials(t.Context(), auditLog, writer, public, began)
			if err != nil || len(denials) != tc.denials {
				t.Errorf("RestoredDenials = %v, %v, want %d denials and no error", denials, err, tc.denials)
			}

			again, err := lostcommits.RestoredDenials(t.Context(), auditLog, writer, public, began, denials...)
			if err != nil || len(again) > 0 {
				t.Errorf("RestoredDenials from a second aggregator's copy = %v, %v, want no further denials and no error",
					again, err)
			}
		})
	}
}

func TestLostRangeCoversOnlyLostCommitsNotYetReconciled(t *testing.T) {
	t.Parallel()
	const lostTerm, keptTerm, ownTerm = 5, 8, 9
	began := txn.Inherited{Revision: revision.Revision{Epoch: 1, Term: keptTerm, Index: 40}, Since: time.Now()}
	restorer := lostcommits.Restorer{Config: lostcommits.Config{
		Overwritten: func(at revision.Revision) (revision.Revision, bool) {
			return revision.Revision{Epoch: 1, Index: 20}, at.Term == lostTerm
		},
	}}

	commit := func(term, index uint64, since time.Duration) audit.Record {
		at := revision.Revision{Epoch: 1, Term: term, Index: index}
		return audit.Record{Time: began.Since.Add(since), Revision: audit.Revision(at),
			Detail: map[string]string{"action": "revoke.user", "revision": at.String()}}
	}
	settling := func(r audit.Record, after, until string) audit.Record {
		return r.With("action", "history.settle").With("after", after).With("until", until)
	}

	lost, kept := commit(lostTerm, 25, -time.Hour), commit(keptTerm, 30, -time.Minute)
	own, early := commit(ownTerm, 45, time.Second), commit(1, 10, -2*time.Hour)
	lostLater := commit(lostTerm, 26, -time.Minute)

	for name, tc := range map[string]struct {
		records []audit.Record
		want    string
	}{
		"an ordinary election":         {[]audit.Record{early, kept, own}, ""},
		"beyond the log, with no term": {[]audit.Record{commit(0, 41, -time.Hour)}, "1.40 to 1.41"},
		"beyond the log, dated later":  {[]audit.Record{own, commit(keptTerm, 46, time.Hour)}, "1.40 to 1.46"},
		"its index was used again":     {[]audit.Record{lost, kept}, "1.20 to 1.25"},
		"settled":                      {[]audit.Record{lost, settling(kept, "1.20", "1.25")}, ""},
		"settled under this leader":    {[]audit.Record{lost, settling(own, "1.20", "1.25")}, ""},
		"only a suspicion was settled": {[]audit.Record{lost, settling(kept, "", "1.25")}, "1.20 to 1.25"},
		"fewer commits were settled":   {[]audit.Record{lost, settling(kept, "1.20", "1.24")}, "1.20 to 1.25"},
		"an earlier loss was settled":  {[]audit.Record{settling(early, "1.5", "1.99"), lost}, "1.20 to 1.25"},
		"the settlement is lost, too":  {[]audit.Record{lost, settling(lostLater, "1.20", "1.99")}, "1.20 to 1.26"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := ""
			if after, until := restorer.LostRange(began, 45, tc.records); !until.IsZero() {
				got = after.String() + " to " + until.String()
			}
			if got != tc.want {
				t.Errorf("range of lost commits = %q, want %q", got, tc.want)
			}
		})
	}
}

func TestReplayDoesNotRepeatRevocationForAlreadyCommittedUnblock(t *testing.T) {
	t.Parallel()
	began := txn.Inherited{Revision: revision.Revision{Epoch: 1, Index: 40}, Since: time.Now()}
	record := func(action, user string, index int) audit.Record {
		return audit.Record{Node: "n-control", Time: began.Since.Add(time.Duration(index-100) * time.Second),
			Detail: map[string]string{"action": action, "value": user, "revision": fmt.Sprint("1.", index),
				"kind": "subject", "block": "yes", "unblocked": "yes"}}
	}

	denials := new(lostcommits.Restorer).ReplayedDenials(began,
		record("revocation.lift", "dev/ana", 30), // the leader has this commit, but not the next two
		record("revoke.user", "dev/eve", 41),
		record("revocation.lift", "dev/eve", 42))

	if len(denials) != 1 || denials[0].Value != "dev/eve" || denials[0].Block {
		t.Errorf("denials = %+v, want only a revocation of dev/eve without a block", denials)
	}
}

// Every leader searches the audit log, until an administrator has reviewed the lost commits.
func TestLaterLeaderDoesNotRevokeUserWhoseLostBlockWasLifted(t *testing.T) {
	t.Parallel()
	began := txn.Inherited{Revision: revision.Revision{Epoch: 2, Index: 10}, Since: time.Now()}
	record := func(action, at string, age time.Duration) audit.Record {
		return audit.Record{Node: "n-control", Time: began.Since.Add(-age), Detail: map[string]string{
			"action": action, "value": "dev/eve", "revision": at, "kind": "subject", "block": "yes", "unblocked": "yes"}}
	}
	block, unblock := record("revoke.user", "1.41", time.Hour), record("revocation.lift", "2.5", time.Minute)
	restorer := lostcommits.Restorer{Config: lostcommits.Config{
		EtcdLacks: func(at revision.Revision) bool { return at.Epoch == 1 && at.Index > 40 },
	}}

	if denials := restorer.ReplayedDenials(began, block); len(denials) != 1 || !denials[0].Block {
		t.Errorf("denials before the unblock = %+v, want the block", denials)
	}
	if denials := restorer.ReplayedDenials(began, block, unblock); len(denials) != 0 {
		t.Errorf("denials after the unblock = %+v, want none", denials)
	}
}
