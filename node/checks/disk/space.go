package disk

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	measureEvery = 10 * time.Second // how often free space is measured
	sampleEvery  = time.Hour        // how often a measurement is added to the history
	day          = 24 * time.Hour
	week         = 7 * day

	minSamples = 5 // earlier samples needed to tell a burst from a trend
	bursts     = 2 // the number of sample intervals that one burst can span

	lowSpace = 2 << 30 // bytes
)

// trends lists the windows over which growth is measured, and how far ahead each may be extrapolated. The
// week-long window averages over nights and weekends, while the shorter ones detect recent changes. The
// shortest looks only a day ahead, because it may cover only working hours.
var trends = []struct{ over, ahead time.Duration }{ // never modified
	{6 * time.Hour, day}, {day, week}, {week, week},
}

// ForecastConfig configures a Forecast. All fields are required.
type ForecastConfig struct {
	Dirs   []string // directories that may be on separate disks; missing ones are skipped
	File   string   // the file that stores the measurements
	Space  func(dir string) (free, total uint64, err error)
	Now    func() time.Time
	Logger *slog.Logger
}

// Forecast measures the disks of one node.
type Forecast struct {
	cfg     ForecastConfig
	trouble atomic.Pointer[string]
}

// sample is the free space of a disk at a time.
type sample struct {
	At   time.Time `json:"at"`
	Free uint64    `json:"free"`
}

// history maps each directory to its samples, oldest first.
type history map[string][]sample

// NewForecast returns a new Forecast.
func NewForecast(cfg ForecastConfig) *Forecast { return &Forecast{cfg: cfg} }

// Trouble returns a message stating which disk is nearly full or when it will be full. It returns "" if no
// disk will be full within a week.
func (f *Forecast) Trouble() string {
	if text := f.trouble.Load(); text != nil {
		return *text
	}
	return ""
}

// Run measures free space until ctx is canceled.
func (f *Forecast) Run(ctx context.Context) error {
	var stored history
	_ = atomicfile.ReadJSON(f.cfg.File, &stored) // start over if the file is missing or corrupt
	past := history{}
	maps.Copy(past, stored)
	for range wait.NowAndTicks(ctx, measureEvery) {
		if !f.measure(past) {
			continue
		}
		if err := atomicfile.WriteJSON(f.cfg.File, past); err != nil {
			f.cfg.Logger.Warn("cannot save the measurements of free disk space", "error", err)
		}
	}
	return nil
}

// measure checks each disk, and updates the warning and the history. It reports whether it added a sample to
// the history.
func (f *Forecast) measure(past history) (sampled bool) {
	now, problem := f.cfg.Now().Round(0), "" // use the wall clock, like the stored samples

	for _, dir := range f.cfg.Dirs {
		free, total, err := f.cfg.Space(dir)
		if err != nil || total == 0 {
			continue
		}

		present := sample{now, free}
		samples := slices.DeleteFunc(past[dir], func(s sample) bool {
			return !s.At.Before(now) || now.Sub(s.At) > week
		})
		if problem == "" {
			problem = diagnose(dir, samples, present, total)
		}

		if len(samples) == 0 || now.Sub(samples[len(samples)-1].At) >= sampleEvery {
			samples, sampled = append(samples, present), true
		}
		past[dir] = samples
	}

	f.trouble.Store(&problem)
	return sampled
}

func diagnose(dir string, samples []sample, present sample, total uint64) string {
	free := present.Free
	room := fmt.Sprintf("%s of %s are free", size(float64(free)), size(float64(total)))
	if free < total/100 || free < min(total/20, lowSpace) {
		return fmt.Sprintf("the disk holding %s is nearly full: %s", dir, room)
	}

	for _, t := range trends {
		first := slices.IndexFunc(samples, func(s sample) bool { return present.At.Sub(s.At) <= t.over })
		if first < 0 || len(samples)-first < minSamples {
			continue
		}

		perSecond := growth(append(slices.Clone(samples[first:]), present))
		if perSecond*t.ahead.Seconds() > float64(free) {
			left := time.Duration(float64(free) / perSecond * float64(time.Second))
			n, unit, _ := phrase.LargestUnit(left)
			return fmt.Sprintf("the disk holding %s will be full in about %s: %s, and usage grows by %s a day", dir,
				phrase.Count(n, unit), room, size(perSecond*day.Seconds()))
		}
	}
	return ""
}

// growth returns the rate at which free space shrinks, in bytes per second. The steepest intervals are capped
// at the next steepest rate, so that a single burst has no effect.
func growth(samples []sample) float64 {
	var rates, seconds []float64
	for i, s := range samples[1:] {
		elapsed := s.At.Sub(samples[i].At).Seconds()
		rates, seconds = append(rates, (float64(samples[i].Free)-float64(s.Free))/elapsed), append(seconds, elapsed)
	}
	steepest := slices.Sorted(slices.Values(rates))[len(rates)-1-bursts]
	var grown, totalSeconds float64
	for i, rate := range rates {
		grown += min(rate, steepest) * seconds[i]
		totalSeconds += seconds[i]
	}
	return grown / totalSeconds
}

func size(bytes float64) string {
	if bytes < 1<<30 {
		return fmt.Sprintf("%.1f MiB", bytes/(1<<20))
	}
	return fmt.Sprintf("%.1f GiB", bytes/(1<<30))
}
