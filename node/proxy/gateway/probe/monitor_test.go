package probe_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
)

// testProxy runs a Monitor against one fake server, in a synctest bubble.
type testProxy struct {
	*probe.Monitor
	t     *testing.T
	began time.Time

	mu sync.Mutex
	setting
	changed bool
	sent    []time.Duration // the times at which the server received a credential
	probes  int
	records []string
}

// setting is the state of the fake server and of the configuration, which a test can change.
type setting struct {
	result            error // the result of a login attempt
	slow              time.Duration
	route, credential byte
	proxies           int
	deleted           bool
	disk              error
}

var deploy = probe.Login{Route: "build", Upstream: "ssh://build:22", Account: "deploy"}

func refusal(risk probe.Risk) *probe.Failure { return &probe.Failure{Cause: "refused", Risk: risk} }

func withProxy(t *testing.T, s setting, test func(*testProxy)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &testProxy{t: t, began: time.Now(), setting: s}
		w.Monitor = probe.NewMonitor(probe.Config{Find: w.find, Now: time.Now, Changed: func() bool {
			w.mu.Lock()
			defer w.mu.Unlock()
			was := w.changed
			w.changed = false
			return was
		}})
		go w.Run(t.Context())
		test(w)
	})
}

func (w *testProxy) find(l probe.Login) *probe.Target {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.deleted {
		return nil
	}
	return &probe.Target{Probe: w.probe, Record: w.record, Trial: probe.Trial{Account: l.Account},
		Terms: probe.Terms{Proxies: w.proxies, Route: [32]byte{w.route}, Credential: [32]byte{w.credential}}}
}

func (w *testProxy) record(_ context.Context, caller string) (string, func(error), error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.disk != nil {
		return "", nil, w.disk
	}
	w.records = append(w.records, caller)
	return "4f1c", func(error) {}, nil
}

func (w *testProxy) probe(ctx context.Context, t *probe.Trial) error {
	w.mu.Lock()
	result, slow := w.result, w.slow
	w.probes++
	if w.probes != len(w.records) {
		w.t.Errorf("probe %d started with %d audit records, want one record before each probe", w.probes, len(w.records))
	}

	f, _ := errors.AsType[*probe.Failure](result)
	if f != nil && slices.Contains(t.Refused, f.Challenge) {
		result = probe.ErrUnchanged
	} else {
		w.sent = append(w.sent, time.Since(w.began))
	}
	w.mu.Unlock()

	select {
	case <-time.After(slow):
		return result
	case <-ctx.Done():
		return &probe.Failure{Cause: "it does not answer"}
	}
}

func (w *testProxy) change(f func(*setting)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f(&w.setting)
	w.changed = true
}

func (w *testProxy) elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (w *testProxy) doctor(l probe.Login) error {
	return w.Check(w.t.Context(), l, "admin/ana", 4*time.Second)
}

// wantFailing checks the causes of the logins that the monitor reports as failing.
func (w *testProxy) wantFailing(want ...string) {
	w.t.Helper()
	synctest.Wait()
	var got []string
	for _, f := range w.Failing() {
		got = append(got, f.Cause)
	}
	if !slices.Equal(got, want) {
		w.t.Errorf("after %s, failing logins = %q, want %q", time.Since(w.began), got, want)
	}
}

func (w *testProxy) wantSentAt(want string) {
	w.t.Helper()
	synctest.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	if got := fmt.Sprint(w.sent); got != "["+want+"]" {
		w.t.Errorf("the server received the credential at %s, want [%s]", got, want)
	}
}

func TestMonitorDoesNotProbeBeforeFirstFailure(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{result: refusal(probe.Harmless)}, func(w *testProxy) {
		w.Worked(deploy, "")
		w.change(func(s *setting) { s.credential++ })
		w.elapse(24 * time.Hour)
		w.wantSentAt("")
		w.wantFailing()
	})
}

// Servers count failed logins. Constant user failures and doctor runs must not make the monitor send
// credentials more often.
func TestProbeIntervalDependsOnLockoutRisk(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		risk    probe.Risk
		proxies int
		lasts   time.Duration
		want    string
	}{
		"a key":                      {probe.BansAddress, 3, 25 * time.Minute, "0s 50s 1m40s 11m40s 21m40s"},
		"a password":                 {probe.LocksAccount, 1, 130 * time.Minute, "0s 50s 1h0m50s 2h0m50s"},
		"a password of some proxies": {probe.LocksAccount, 3, 200 * time.Minute, "0s 3h0m0s"},
		"no credential":              {probe.Harmless, 3, 100 * time.Second, "0s 30s 1m0s 1m30s"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, busy := range []bool{false, true} {
				withProxy(t, setting{result: refusal(c.risk), proxies: c.proxies}, func(w *testProxy) {
					w.Failed(deploy, "", c.risk)
					w.wantFailing("refused")
					for time.Since(w.began) < c.lasts {
						w.elapse(10 * time.Second)
						if !busy {
							continue
						}
						w.Failed(deploy, "", c.risk)
						if c.risk != probe.Harmless && !errors.As(w.doctor(deploy), new(*probe.Failure)) {
							w.t.Fatal("Check did not return a Failure for the refused login")
						}
					}
					w.wantSentAt(c.want)
				})
			}
		})
	}
}

func TestWarningClearsWithinMinuteAfterLoginIsFixed(t *testing.T) {
	t.Parallel()
	for _, risk := range []probe.Risk{probe.Harmless, probe.BansAddress, probe.LocksAccount} {
		withProxy(t, setting{result: refusal(risk)}, func(w *testProxy) {
			_ = w.doctor(deploy)
			w.wantFailing("refused")

			w.change(func(s *setting) { s.result = nil })
			w.elapse(55 * time.Second)
			w.wantFailing()

			w.elapse(24 * time.Hour)
			if len(w.records) != 2 || w.records[0] != "admin/ana" || w.records[1] != "" {
				w.t.Errorf("callers in the audit records = %q, want admin/ana and then one automatic probe", w.records)
			}
		})
	}
}

func TestConfigChangeOrSuccessfulLoginClearsWarningDuringPause(t *testing.T) {
	t.Parallel()
	for name, repair := range map[string]func(*testProxy){
		"another secret": func(w *testProxy) { w.change(func(s *setting) { s.credential++ }) },
		"another route":  func(w *testProxy) { w.change(func(s *setting) { s.route++ }) },
		"no route":       func(w *testProxy) { w.change(func(s *setting) { s.deleted = true }) },
		"a user gets in": func(w *testProxy) { w.Worked(deploy, "") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withProxy(t, setting{result: refusal(probe.LocksAccount)}, func(w *testProxy) {
				w.Failed(deploy, "", probe.LocksAccount)
				w.elapse(5 * time.Minute)
				w.change(func(s *setting) { s.result = nil })
				w.elapse(time.Minute)
				w.wantFailing("refused")

				repair(w)
				w.elapse(2 * time.Second)
				w.wantFailing()
			})
		})
	}
}

func TestSecretChangeAlwaysTriggersProbeButRouteChangesAreThrottled(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{result: refusal(probe.LocksAccount)}, func(w *testProxy) {
		_ = w.doctor(deploy)
		w.elapse(time.Second)

		for range 10 {
			w.change(func(s *setting) { s.route++ })
			w.elapse(2 * time.Second)
		}

		w.change(func(s *setting) { s.credential++ })
		w.elapse(2 * time.Second)
		w.wantSentAt("0s 2s 4s 6s 22s")
	})
}

func TestChangedPasswordSaltResumesPausedProbes(t *testing.T) {
	t.Parallel()
	salted := &probe.Failure{Cause: "refused", Risk: probe.LocksAccount, Challenge: "salt"}
	withProxy(t, setting{result: salted, proxies: 2}, func(w *testProxy) {
		w.Failed(deploy, "", probe.LocksAccount)
		w.elapse(10 * time.Minute)
		w.wantSentAt("0s")

		w.change(func(s *setting) { s.result = &probe.Failure{Cause: "no TLS"} })
		w.elapse(30 * time.Second)
		w.wantFailing("no TLS")

		w.change(func(s *setting) { s.result = salted })
		w.elapse(30 * time.Second)
		w.wantFailing("refused")

		w.change(func(s *setting) { s.result = nil })
		w.elapse(30 * time.Second)
		w.wantFailing()
	})
}

func TestManyAccountsDoNotGetTheProxyBanned(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{result: refusal(probe.BansAddress)}, func(w *testProxy) {
		for time.Since(w.began) < time.Hour {
			var routes sync.WaitGroup
			for i := range 8 {
				routes.Go(func() {
					l := probe.Login{Route: fmt.Sprint("r", i), Upstream: deploy.Upstream, Account: fmt.Sprint("a", i)}
					if w.doctor(l) == nil {
						w.t.Error("Check returned nil for a refused login, want an error")
					}
				})
			}
			routes.Wait()
			w.elapse(time.Minute)
		}

		for i := 4; i < len(w.sent); i++ {
			if w.sent[i]-w.sent[i-4] < 10*time.Minute {
				w.t.Fatalf("the server refused five logins within ten minutes, want at most four; attempts at %v", w.sent)
			}
		}
		if len(w.sent) < 10 {
			w.t.Errorf("attempts at %v, want at least 10 in an hour", w.sent)
		}
	})
}

func TestUserFailuresNeitherWarnNorFloodServer(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{}, func(w *testProxy) {
		for range 70 {
			w.Failed(deploy, "", probe.Harmless)
			w.wantFailing()
			w.elapse(time.Second)
		}
		if len(w.sent) != 3 {
			w.t.Errorf("probes at %v, want 3: one every 30s", w.sent)
		}
	})
}

func TestProbeIsSkippedIfItCannotBeAudited(t *testing.T) {
	t.Parallel()
	withProxy(t, setting{result: refusal(probe.Harmless), disk: errors.New("it is full")}, func(w *testProxy) {
		w.Failed(deploy, "", probe.Harmless)
		if err := w.doctor(deploy); !errors.As(err, new(*probe.Unproved)) || !strings.Contains(err.Error(), "it is full") {
			w.t.Errorf("Check: got error %v, want Unproved with the audit log's error", err)
		}
		w.elapse(time.Minute)
		w.wantSentAt("")

		w.change(func(s *setting) { s.disk = nil })
		w.elapse(30 * time.Second)
		w.wantFailing("refused")
	})
}

func TestSlowServerWarnsOnlyIfUsersWouldTimeOut(t *testing.T) {
	t.Parallel()
	for slow, want := range map[time.Duration][]string{6 * time.Second: nil, time.Hour: {"it does not answer"}} {
		withProxy(t, setting{slow: slow}, func(w *testProxy) {
			if err := w.doctor(deploy); !errors.Is(err, context.DeadlineExceeded) {
				w.t.Errorf("Check: got error %v, want DeadlineExceeded", err)
			}
			w.wantFailing()
			w.elapse(15 * time.Second)
			w.wantFailing(want...)
		})
	}
}

func TestInconclusiveProbeKeepsWarningOnlyOnConnectionError(t *testing.T) {
	t.Parallel()
	for result, want := range map[error][]string{
		errors.New("no connection"): {"refused"}, &probe.Unproved{}: nil, &probe.Failure{NoSecret: true}: nil,
	} {
		withProxy(t, setting{result: refusal(probe.Harmless)}, func(w *testProxy) {
			_ = w.doctor(deploy)
			w.change(func(s *setting) { s.result = result })
			w.elapse(time.Minute)
			w.wantFailing(want...)
		})
	}
}
