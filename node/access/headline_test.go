package access

import (
	"slices"
	"testing"
)

func TestHeadlineCountsPublicRoutesApart(t *testing.T) {
	t.Parallel()
	ana := []Affected{{Name: "ana", Subject: "okta/ana"}}
	got := summaries([]Effect{
		{Route: "billing", Users: ana}, {Route: "status", Users: ana}, {Route: "status", Anybody: []string{anyone}},
	}, "takes %s from %s", "limits %s for %s")
	want := []string{"takes billing from 1 user", "takes status from anyone, without a sign-in"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
