package doctor

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestOnlyRecentSignInProvesClientSecret(t *testing.T) {
	t.Parallel()
	use := &providerUse{latest: time.Date(2027, 1, 4, 9, 0, 0, 0, time.UTC)}
	for age, passes := range map[time.Duration]bool{time.Minute: true, 2 * time.Hour: false} {
		c := health.AreaProviders.NotChecked(health.About(diag.CheckClientSecret, "dev"), "", health.SignInRemedy)
		use.judge(c, use.latest.Add(age))

		if (c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK) != passes || health.NeedsSignIn(c) == passes ||
			!strings.Contains(c.Cause, "2027-01-04T09:00:00Z") {
			t.Errorf("%s after a sign-in: check = %v, want passed = %t, and the time of the sign-in", age, c, passes)
		}
	}
}
