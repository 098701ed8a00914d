package gossip_test

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/gossip"
)

func TestMemberlistFailureIsLoggedAsWarningOnlyIfItPersists(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log := gossip.NewLogger(slog.New(slog.NewTextHandler(&out, nil)), "wan")

		for i := range 7 {
			log.Printf("[ERR] memberlist: Push/Pull with node-%d failed: connection refused", i)
			time.Sleep(10 * time.Second)
		}
		log.Print("[WARN] memberlist: Refuting a dead message (from: node-1)")

		if text := out.String(); strings.Count(text, "level=WARN") != 1 ||
			!strings.Contains(text, `level=WARN msg=memberlist pool=wan message="Push/Pull with node-6 failed"`) {
			t.Errorf("want one warning, about the failure that lasted a minute:\n%s", text)
		}
	})
}
