package probe_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
)

func TestAbortedLoginsThrottleProbesOnlyForTheirRoute(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{result: refusal(probe.AbortsLogin)}, func(w *testProxy) {
		w.Failed(deploy, "", probe.Harmless)
		w.elapse(5 * time.Minute)
		w.wantSentAt("0s 50s 1m40s")

		w.change(func(s *setting) { s.result = nil })
		if err := w.doctor(probe.Login{Route: "other", Upstream: deploy.Upstream, Account: "deploy"}); err != nil {
			t.Errorf("Check of another route to the same server: got error %v, want nil", err)
		}

		w.change(func(s *setting) { s.route++ })
		w.elapse(5 * time.Second)
		w.wantFailing()
	})
}

func TestAddressesOfOneHostShareProbeInterval(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{result: refusal(probe.LocksAccount), proxies: 1}, func(w *testProxy) {
		for _, address := range []string{"a", "b", "c", "d", "e", "f"} {
			l := deploy
			l.Address = address
			w.Failed(l, "", probe.LocksAccount)
		}

		for _, step := range []struct {
			wait time.Duration
			most int
		}{{59 * time.Minute, 3}, {11 * time.Hour, 3 + 12}} {
			w.elapse(step.wait)
			w.change(func(*setting) {
				if len(w.sent) == 0 || len(w.sent) > step.most {
					t.Errorf("the password was sent at %v, want between 1 and %d attempts", w.sent, step.most)
				}
			})
		}
	})
}
