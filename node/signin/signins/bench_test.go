package signins_test

import (
	"syscall"
	"testing"
)

// BenchmarkRenew measures a renewal on the leader: from the stored sign-in ("record", the usual case), and
// after the provider has issued a new refresh token ("asked"). It excludes the call to the provider; `make
// e2e-apps` measures the whole. It also reports the size of a record with a 300-byte refresh token.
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
				if got, err := c.currentLeader().Renew(b.Context(), id, host, secret); err != nil || got.Unchecked {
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
