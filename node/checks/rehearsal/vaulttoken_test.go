package rehearsal_test

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/checks/rehearsal"
)

func TestVaultTokenIsRenewedAndWarnsNearMaxTTL(t *testing.T) {
	t.Parallel()
	const never = 1000 * day

	for name, tc := range map[string]struct {
		period, maxTTL  time.Duration
		outage          [2]time.Duration // start and end of a Vault outage, measured from when the token was issued
		unused          bool
		pass            time.Duration
		expired, warned bool
		failures        int32
	}{
		"a short period":        {period: 10 * time.Second, maxTTL: never, pass: time.Hour},
		"a long period":         {period: 32 * day, maxTTL: never, pass: 400 * day},
		"far from its maximum":  {period: 32 * day, maxTTL: 32 * day, pass: 23 * day},
		"close to its maximum":  {period: 32 * day, maxTTL: 32 * day, pass: 25 * day, warned: true},
		"not used for the seal": {period: day, maxTTL: never, unused: true, pass: 2 * day, expired: true},
		"past its maximum": {period: day, maxTTL: 3 * day, pass: 5 * day, expired: true, warned: true,
			failures: 1},
		"an outage that it survives": {period: time.Hour, maxTTL: never, pass: day, failures: 1,
			outage: [2]time.Duration{time.Second, 58 * time.Minute}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				issued := time.Now()
				var expires atomic.Int64 // expiry time, as a duration since the token was issued
				expires.Store(int64(tc.period))

				renew := func(context.Context) (left, lifetime time.Duration, err error) {
					age := time.Since(issued)
					if int64(age) >= expires.Load() || age >= tc.outage[0] && age < tc.outage[1] {
						return 0, 0, errors.New("refused")
					}
					expires.Store(int64(min(age+tc.period, tc.maxTTL)))
					return time.Duration(expires.Load()) - age, tc.period, nil
				}

				var failures atomic.Int32
				token := rehearsal.NewVaultToken(renew, func() { failures.Add(1) }, slog.New(slog.DiscardHandler))
				go token.Run(t.Context())
				if !tc.unused {
					token.Start()
				}

				time.Sleep(tc.pass)
				synctest.Wait()
				expired, problem := int64(tc.pass) >= expires.Load(), token.Problem()
				if expired != tc.expired || (problem != "") != tc.warned || failures.Load() != tc.failures {
					t.Errorf("token expired = %v, failures = %d, problem = %q; want expired = %v, failures = %v, a problem = %v",
						expired, failures.Load(), problem, tc.expired, tc.failures, tc.warned)
				}
			})
		})
	}
}
