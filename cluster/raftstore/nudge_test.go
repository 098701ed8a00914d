package raftstore_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
)

// sentAppend summarizes an AppendEntries request: the previous index, the number of entries, and the commit
// index.
type sentAppend struct{ prev, entries, commit uint64 }

type recordingPipeline struct {
	raft.AppendPipeline
	got []sentAppend
}

func (w *recordingPipeline) AppendEntries(
	args *raft.AppendEntriesRequest, _ *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	w.got = append(w.got, sentAppend{args.PrevLogEntry, uint64(len(args.Entries)), args.LeaderCommitIndex})
	return nil, nil
}

// A follower treats all of its entries up to the announced index as committed, and it may still have
// entries from a deposed leader. So a nudge must not announce more than the pipeline has sent.
func TestCommitNotificationDoesNotCoverUnsentEntries(t *testing.T) {
	t.Parallel()
	w := &recordingPipeline{}
	pipeline, nudge := raftstore.NudgedPipeline(w)
	send := func(commit, prev uint64, entries ...uint64) {
		t.Helper()
		args := &raft.AppendEntriesRequest{Term: 2, PrevLogEntry: prev, PrevLogTerm: 2, LeaderCommitIndex: commit}
		for _, index := range entries {
			args.Entries = append(args.Entries, &raft.Log{Index: index, Term: 2})
		}
		if _, err := pipeline.AppendEntries(args, new(raft.AppendEntriesResponse)); err != nil {
			t.Fatal(err)
		}
	}

	nudge(5, 2)
	send(4, 5)
	send(4, 5, 6)
	nudge(9, 2)
	nudge(9, 2)
	send(4, 6, 7, 8)
	send(4, 8, 9, 10)
	nudge(10, 2)
	nudge(12, 3) // a nudge from term 3 is ignored: the entries sent in term 2 may have been replaced
	send(4, 10, 11, 12)

	want := []sentAppend{{5, 0, 5}, {5, 1, 5}, {6, 0, 6}, {6, 2, 8}, {8, 2, 9}, {10, 0, 10}, {10, 2, 4}}
	if diff := cmp.Diff(want, w.got, cmp.AllowUnexported(sentAppend{})); diff != "" {
		t.Errorf("requests differ (-want +got):\n%s", diff)
	}
}
