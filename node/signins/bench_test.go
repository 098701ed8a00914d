package signins_test

import (
	"syscall"
	"testing"
)

// BenchmarkRenew is what the leader does for a renewal: from the record of the sign-in, as for most, and where the
// provider has given a new refresh token. The call of the provider itself is not in it; `make e2e-apps` measures the
// whole. It reports how large a record is whose refresh token has 300 bytes.
func BenchmarkRenew(b *testing.B) {
	for _, asked := range []bool{false, true} {
		name := "record"
		if asked {
			name = "asked"
		}
		b.Run(name, func(b *testing.B) {
			c := newCluster(b)
			c.groups = []string{"okta/engineering", "okta/finance", "okta/everybody", "okta/on-call", "okta/admins",
				"okta/vpn-users", "okta/github", "okta/aws-production", "okta/aws-staging", "okta/berlin"}
			c.tokenSize = 300
			id, secret := c.signIn(ana, true)
			if asked {
				settings := *c.view.Config.Settings
				settings.Session.Recheck = 0
				c.view.Config.Settings = &settings
			}

			var before, after syscall.Rusage
			if err := syscall.Getrusage(syscall.RUSAGE_SELF, &before); err != nil {
				b.Fatal(err)
			}

			for b.Loop() {
				if got, err := c.present().Renew(b.Context(), id, host, secret); err != nil || got.Unchecked {
					b.Fatal(got, err)
				}
			}
			if err := syscall.Getrusage(syscall.RUSAGE_SELF, &after); err != nil {
				b.Fatal(err)
			}

			used := after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano()
			b.ReportMetric(float64(used)/float64(b.N), "cpu-ns/op")
			for key, value := range c.records {
				if asked {
					b.ReportMetric(float64(len(key)+len(value)), "record-B")
				}
			}
		})
	}
}
