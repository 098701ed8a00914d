package usercmd

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

func TestSecondApproverSeesDurationGrantedByFirst(t *testing.T) {
	t.Parallel()
	for first, want := range map[int64]string{0: "2 hours", 7200: "2 hours", 1800: "30 minutes (asked for 2 hours)"} {
		if got := durationToGrant(loginapi.AccessRequest{State: loginapi.RequestOpen, Seconds: 7200, FirstSeconds: first}); got != want {
			t.Errorf("durationToGrant after a first approval of %v seconds = %q, want %q", first, got, want)
		}
	}
}
