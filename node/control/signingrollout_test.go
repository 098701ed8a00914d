package control_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lagBehindKeys spreads the proxies over the given number of revisions. For each proxy, it returns a key
// that is one revision ahead of that proxy.
func (w *largeMesh) lagBehindKeys(revisions int) (keys []*keyring.SigningKey) {
	for i, j := range w.proxies {
		at := w.view().Revision
		at.Index -= uint64(1 + i%revisions)
		w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(at)})

		at.Index++
		keys = append(keys, &keyring.SigningKey{Kind: keyring.SigningSession, Node: j.id(), Revision: at})
	}
	return keys
}

func TestRolloutsAreSummarizedForVeryLargeSigningKeyList(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, 100, 1)
	keys := w.lagBehindKeys(1)[:1]
	behind := len(w.Rollout(keys[0].Revision).Behind)

	for count, summarized := range map[int]bool{100: false, 70_000: true} {
		got := w.OfSigningKeys(slices.Repeat(keys, count), false)[0].Rollout
		if (got.MoreBehind > 0) != summarized || len(got.Behind)+int(got.MoreBehind) != behind {
			t.Errorf("%d keys: %d nodes are listed and %d omitted, want %d in total, and omissions only for the huge list",
				count, len(got.Behind), got.MoreBehind, behind)
		}
	}
}

// BenchmarkPollOfALaggingRotation lists the session keys of 5,000 nodes that are at 250 different revisions, as
// "rotate session-keys --wait" does. Budget: 0.5 s.
func BenchmarkPollOfALaggingRotation(b *testing.B) {
	w := newLargeMesh(b, 5000, 200)
	keys := w.lagBehindKeys(250)
	for b.Loop() {
		w.OfSigningKeys(keys, true)
	}
}
