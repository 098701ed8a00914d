package disk_test

import (
	"context"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/checks/disk"
)

const gib = 1 << 30

// machine is a fake machine with a 1000 GiB disk for audit data and an empty disk for everything else.
type machine struct {
	file string
	now  time.Time
	free float64 // GiB
}

// measure starts a new Forecast, lets it measure once and returns its warning. Every measurement therefore
// follows a restart.
func (m *machine) measure(t *testing.T) string {
	w := disk.NewForecast(disk.ForecastConfig{Dirs: []string{"missing", "data", "data/audit"}, File: m.file,
		Now: func() time.Time { return m.now }, Logger: slog.New(slog.DiscardHandler),
		Space: func(dir string) (free, total uint64, err error) {
			switch dir {
			case "missing":
				return 0, 0, fs.ErrNotExist
			case "data":
				return gib, gib, nil
			}
			return uint64(m.free * gib), 1000 * gib, nil
		}})

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	go w.Run(ctx)
	synctest.Wait()
	return w.Trouble()
}

// growth is a period of count hours, in each of which disk usage grows by the given number of GiB.
type growth struct {
	count      int
	gibPerHour float64
}

func TestWarnsWhenDiskIsNearlyFullOrForecastToFillWithinWeek(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		free    float64 // initial free space in GiB
		history []growth
		want    string
	}{
		"idle":                {free: 100, history: []growth{{6, 0}}},
		"full in five days":   {126, []growth{{6, 1}}, "data/audit will be full in about 5 days: 120.0 GiB of 1000.0 GiB are free, and usage grows by 24.0 GiB a day"},
		"full in eight days":  {free: 198, history: []growth{{6, 1}}},
		"too early to say":    {free: 100, history: []growth{{3, 1}}},
		"one burst":           {free: 500, history: []growth{{3, 0}, {2, 200}, {1, 0}}},
		"a burst and a trend": {526, []growth{{3, 1}, {1, 401}, {2, 1}}, "in about 5 days"},
		"a quiet night":       {45, []growth{{8, 1}, {8, 0}}, "in about 3 days"},
		"room was made":       {free: 126, history: []growth{{6, 1}, {1, -500}}},
		"nearly full":         {5, nil, "data/audit is nearly full: 5.0 GiB of 1000.0 GiB are free"},
		"much of a little":    {free: 40},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				m := &machine{file: filepath.Join(t.TempDir(), "space.json"), now: time.Now(), free: tc.free}
				got := m.measure(t)
				for _, h := range tc.history {
					for range h.count {
						m.now, m.free = m.now.Add(time.Hour), m.free-h.gibPerHour
						got = m.measure(t)
					}
				}
				if !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") {
					t.Errorf("Trouble = %q, want %q", got, tc.want)
				}
			})
		})
	}
}

func TestForecastRestartsAfterDamagedFileOrClockRollback(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := &machine{file: filepath.Join(t.TempDir(), "space.json"), now: time.Now(), free: 100}
		if err := os.WriteFile(m.file, []byte(`{"data/audit": [{"at": 7`), 0o600); err != nil {
			t.Fatal(err)
		}

		m.measure(t)
		m.now = m.now.Add(-30 * 24 * time.Hour)
		got := ""
		for range 6 {
			m.now, m.free = m.now.Add(time.Hour), m.free-1
			got = m.measure(t)
		}

		if !strings.Contains(got, "in about 3 days") {
			t.Errorf("Trouble = %q, want \"in about 3 days\"", got)
		}
	})
}
