package leaderclient_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestSearchFindsLeaderAmongCandidates(t *testing.T) {
	t.Parallel()
	type answer struct {
		names []string
		kind  fault.Kind
	}
	notLeader, denied := answer{kind: fault.Unavailable}, answer{kind: fault.Denied}

	for name, tc := range map[string]struct {
		answers map[string]answer // by candidate; a candidate without an entry succeeds
		asked   []string
		want    fault.Kind // 0 if no error is expected
	}{
		"the first one leads":        {nil, []string{"a"}, 0},
		"the next one leads":         {map[string]answer{"a": notLeader}, []string{"a", "b"}, 0},
		"the leader is asked next":   {map[string]answer{"a": {[]string{"c"}, fault.Unavailable}}, []string{"a", "c"}, 0},
		"the leader was not known":   {map[string]answer{"a": {[]string{"x"}, fault.Unavailable}}, []string{"a", "x"}, 0},
		"another answer is final":    {map[string]answer{"a": notLeader, "b": denied}, []string{"a", "b"}, fault.Denied},
		"two that name each other":   {map[string]answer{"a": {[]string{"b"}, fault.Unavailable}, "b": {[]string{"a"}, fault.Unavailable}}, []string{"a", "b", "c"}, 0},
		"nobody leads until the end": {map[string]answer{"a": notLeader, "b": notLeader, "c": notLeader}, []string{"a", "b", "c", "a", "b", "c"}, fault.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
				defer cancel()

				var asked []string
				err := leaderclient.Search[string]{
					Candidates: func() []string { return []string{"a", "a", "b", "c"} }, Pause: time.Second,
					Ask: func(_ context.Context, who string) ([]string, error) {
						asked = append(asked, who)
						if a, ok := tc.answers[who]; ok {
							return a.names, fault.New(a.kind, "%s", who)
						}
						return nil, nil
					},
				}.Run(ctx)
				if !slices.Equal(asked, tc.asked) || tc.want == 0 != (err == nil) || err != nil && !fault.Is(err, tc.want) {
					t.Errorf("Search asked %v and returned error %v; want it to ask %v and return kind %v",
						asked, err, tc.asked, tc.want)
				}
			})
		})
	}
}

func TestFailureCallbackCanCancelLeaderSearch(t *testing.T) {
	t.Parallel()
	enough := errors.New("enough")

	err := leaderclient.Search[string]{
		Candidates: func() []string { return []string{"a", "b"} },
		Ask: func(_ context.Context, who string) ([]string, error) {
			return nil, fault.New(fault.Unavailable, "%s", who)
		},
		Failed: func(errs []error) error {
			if len(errs) != 2 {
				t.Errorf("Failed got the errors %v, want one per candidate", errs)
			}
			return enough
		},
	}.Run(t.Context())

	if !errors.Is(err, enough) {
		t.Errorf("Run: got error %v, want the error that Failed returned", err)
	}
}

func TestRetryJitterScalesWithMeshSize(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		nodes       int
		deadline    bool
		least, most int // bounds on the number of search rounds in ten minutes
	}{
		"a small mesh":           {10, false, 3750, 4001},
		"a large one":            {5000, false, 150, 350},
		"a call with a deadline": {5000, true, 4000, 4001},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithCancel(t.Context())
				time.AfterFunc(10*time.Minute, cancel)
				if tc.deadline {
					ctx, cancel = context.WithTimeout(ctx, time.Hour)
					defer cancel()
				}

				rounds := 0
				c := &leaderclient.Client{Nodes: func() int { return tc.nodes },
					ControlNodes: func() []leaderclient.ControlNode {
						rounds++
						return nil
					}}
				if err := c.Call(ctx, "report", nil); !fault.Is(err, fault.Unavailable) {
					t.Errorf("Call without control nodes: got error %v, want Unavailable", err)
				}
				if rounds < tc.least || rounds > tc.most {
					t.Errorf("search rounds in ten minutes = %d, want %d to %d", rounds, tc.least, tc.most)
				}
			})
		})
	}
}
