package main

import (
	"strconv"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestARecordThatTwoAggregatorsHoldIsShownOnce(t *testing.T) {
	t.Parallel()
	shown := 0
	each := once(func(*iapmeshv1.QueryResponse) error { shown++; return nil })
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
