package doctor_test

import (
	"context"
	"testing"
)

func TestSlowRestartDryRunDoesNotSuppressOtherCheckResults(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.nodes["px"].Rehearse = func(ctx context.Context) []string {
			<-ctx.Done()
			return []string{"unseal"}
		}

		checks := w.diagnose()
		wantChecks(t, checks, "NOT_CHECKED nodes node px [eu/px] it is still trying to unseal")
		wantChecks(t, checks, "OK nodes node px [eu/px] it is ready")
	})
}
