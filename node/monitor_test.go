package node

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/node/checks/disk"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A proxy's warnings about its routes can fill the report, which then drops the later sources.
func TestHungAuditDiskWarningIsListedBeforeOtherWarnings(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		logger := slog.New(slog.DiscardHandler)
		self := &local{config: Config{DataDir: t.TempDir(), Roles: []string{"proxy", "aggregator"}},
			env: Env{Now: time.Now}, id: &identity.Identity{}, clock: clock.New(time.Now), quiet: logger}
		self.disks = newDisks(&self.config, self.env, logger)
		m := newMonitor(core{local: self, views: newViewSource(logger, time.Now)}, roles{}, nil)

		go self.disks.Run(t.Context())
		defer self.disks.audit.Writing()()
		time.Sleep(2 * disk.HangsAfter)
		synctest.Wait()

		if got := m.warnings[0](); len(got) != 1 || got[0].Kind != iapmeshv1.WarningKind_WARNING_KIND_AUDIT {
			t.Errorf("the first source returned %v, want a warning about the audit disk", got)
		}
	})
}
