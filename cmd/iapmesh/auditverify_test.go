package main

import (
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/collect"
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

func TestVerifyShowsItsProgressInOneLineOfATerminal(t *testing.T) {
	t.Parallel()
	for inPlace, want := range map[bool]string{true: "\r\x1b[K512 records read, now of PX-1\r\x1b[K", false: ""} {
		var out strings.Builder
		m := &verifyMeter{stderr: &out, inPlace: inPlace, name: strings.ToUpper,
			waiting: (&cli{stderr: &strings.Builder{}}).await("the audit logs")}
		m.show(collect.Progress{Node: "px-1", Records: 512})
		if m.end(); out.String() != want {
			t.Errorf("on a terminal: %t: %q, want %q", inPlace, out.String(), want)
		}
	}
}
