package gate_test

import (
	"errors"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// setIdleTimeout publishes a configuration with one TCP route.
func (s *sweepFixture) setIdleTimeout(timeout string) {
	docs, err := resource.Parse("mesh.yaml", []byte("{kind: Route, name: a, hosts: [a.example.com], "+
		"upstreams: [{url: 'tcp://127.0.0.1:1'}], allow: [{anyone: true}], idle_timeout: "+timeout+"}"))
	must.Do(s.t, err)
	config, err := resource.Compile(docs, nil)
	must.Do(s.t, err)

	at := s.view.Load().Revision
	at.Index++
	s.publish(config, at, nil)
}

func (s *sweepFixture) admitTunnel() *gate.Permit {
	view := s.view.Load()
	p, err := s.gate.Admit(s.t.Context(), &gate.Request{
		Host: "a.example.com", Method: gate.MethodConnect, Path: target.Path{Clean: resource.TunnelPrefix + "1"},
		View: view, Route: view.Config.Route("a"), Stream: true, Protocol: &openPermit{},
		Caller: gate.Caller{Source: netip.MustParseAddr("192.0.2.1")},
	})
	must.Do(s.t, err)
	s.t.Cleanup(func() { p.Close(gate.Outcome{}) })
	return p
}

func TestIdleTimeoutFollowsRouteChanges(t *testing.T) {
	t.Parallel()
	const never = 24 * time.Hour
	for name, tc := range map[string]struct {
		atFirst, afterTenMinutes string
		closesAt                 time.Duration
	}{
		"off":        {"0s", "0s", never},
		"unchanged":  {"15m", "15m", 15 * time.Minute},
		"turned on":  {"0s", "5m", 15 * time.Minute},
		"turned off": {"15m", "0s", never},
		"longer":     {"15m", "1h", time.Hour},
		"shorter":    {"1h", "12m", 12 * time.Minute},
		"overdue":    {"1h", "5m", 10 * time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newSweepFixture(t)
			s.setIdleTimeout(tc.atFirst)
			atServer, relayed := s.admitTunnel(), s.admitTunnel()
			atServer.WatchIdle()
			start, giveUp := time.Now(), time.After(never)

			time.Sleep(10 * time.Minute)
			s.setIdleTimeout(tc.afterTenMinutes)
			select {
			case <-atServer.Context().Done():
			case <-giveUp:
			}

			isIdle := errors.As(atServer.Err(), new(*gate.IdleError))
			if got := time.Since(start); got != tc.closesAt || isIdle != (got != never) {
				t.Errorf("%s: the permit has error %v after %s, want it closed as idle after %s (24h means never)",
					name, atServer.Err(), got, tc.closesAt)
			}
			synctest.Wait()
			must.Do(t, relayed.Err())
		})
	}
}

func TestIdleTimerWaitsForAllOperations(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		start, expired := time.Now(), make(chan time.Duration, 1)
		timer := gate.NewIdleTimer(func(error) { expired <- time.Since(start) })

		// Both operations begin while the timeout is still off.
		for _, lasts := range []time.Duration{20 * time.Minute, 59 * time.Minute} {
			timer.Begin()
			time.AfterFunc(lasts, timer.End)
		}
		timer.SetTimeout(15 * time.Minute)
		time.AfterFunc(70*time.Minute, timer.Touch)

		if got := <-expired; got != 85*time.Minute {
			t.Errorf("the timer expired after %s, want 85m: 15 minutes after the last activity", got)
		}
	})
}
