package auditread_test

import (
	"errors"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestAskAllQueriesConcurrentlyAndKeepsOrder(t *testing.T) {
	t.Parallel()
	var asked sync.WaitGroup
	asked.Add(3)
	answers, errs := auditread.AskAll([]string{"1", "x", "3"}, func(a string) (int, error) {
		asked.Done()
		asked.Wait() // no call returns until all three have started
		return strconv.Atoi(a)
	})

	if !slices.Equal(answers, []int{1, 0, 3}) || errs[1] == nil || errors.Join(errs[0], errs[2]) != nil {
		t.Errorf("AskAll = %v with errors %v, want [1 0 3] and an error only for the second input", answers, errs)
	}
}

func TestMergeSortsAndDropsDuplicates(t *testing.T) {
	t.Parallel()
	timestamps := map[string]int64{"a": 2, "b": 1, "c": 2}
	got := auditread.Merge([]string{"c", "a", "b", "c", "a"},
		func(id string) time.Time { return time.Unix(timestamps[id], 0) }, func(id string) string { return id })
	if want := []string{"b", "a", "c"}; !slices.Equal(got, want) {
		t.Errorf("Merge = %v, want %v", got, want)
	}
}

func TestOnceDeduplicatesRecordsFromTwoAggregators(t *testing.T) {
	t.Parallel()
	const maxOnce = 100_000 // number of record IDs that Once remembers
	shown := 0
	each := auditread.Once(func(*iapmeshv1.QueryResponse) error { shown++; return nil })

	for i := range 2 * maxOnce { // the second aggregator is a thousand records behind
		for _, id := range []int{i, i - 1000} {
			if err := each(&iapmeshv1.QueryResponse{Id: strconv.Itoa(max(id, 0))}); err != nil {
				t.Fatal(err)
			}
		}
	}

	if shown != 2*maxOnce {
		t.Errorf("%d records shown, want %d", shown, 2*maxOnce)
	}
}

func TestOnceDeduplicatesRecordWrittenByTwoLeaders(t *testing.T) {
	t.Parallel()
	first := audit.Record{Kind: audit.KindAdmin, Time: time.Unix(1, 0), Node: "a", Region: "eu",
		Detail: map[string]string{"action": "apply", "revision": "1.7"}}
	again := first.With("of", "audit-pending/1")
	again.Node, again.Region = "b", "us"
	again.Revision = audit.Revision{Epoch: 1, Term: 2, Index: 7}

	var shown []string
	once := auditread.Once(func(r *iapmeshv1.QueryResponse) error { shown = append(shown, r.Id); return nil })
	for i, r := range []audit.Record{first, again, first.With("revision", "1.8"), again.With("reason", "another")} {
		if err := once(&iapmeshv1.QueryResponse{Id: strconv.Itoa(i), Record: r.AppendJSON(nil)}); err != nil {
			t.Fatal(err)
		}
	}

	if want := []string{"0", "2", "3"}; !slices.Equal(shown, want) {
		t.Errorf("IDs of the shown records = %v, want %v", shown, want)
	}
}
