// Package diskspace says when a disk will be full, from the free space that it has measured in the last week.
//
// Invariants. One short burst of writes is no trend. The measurements outlive the process. Asking for the
// result touches no disk.
//
// It leaves to others what happens on a full disk (audit/spool, audit/collect), and disks that hang
// (node/internal/diskwatch).
package diskspace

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
	lookEvery   = 10 * time.Second // at the free space
	sampleEvery = time.Hour        // the free space is kept
	day         = 24 * time.Hour
	week        = 7 * day

	minSamples = 5 // before the present one; fewer cannot tell a burst from a trend
	bursts     = 2 // intervals between samples that one burst can touch

	littleRoom = 2 << 30 // bytes
)

// trends say over which time growth is measured, and how far ahead that allows to look. The week knows
// nights and weekends, the shorter ones notice a change. A few hours may all be working hours.
var trends = []struct{ over, ahead time.Duration }{ // never written
	{6 * time.Hour, day}, {day, week}, {week, week},
}

// Config is what a Watcher needs. All fields are required.
type Config struct {
	Dirs   []string // that may be on disks of their own; those that do not exist are left out
	File   string   // that keeps the measurements
	Space  func(dir string) (free, total uint64, err error)
	Now    func() time.Time
	Logger *slog.Logger
}

// Watcher measures the disks of one node.
type Watcher struct {
	cfg     Config
	trouble atomic.Pointer[string]
}

// sample is the free space of a disk at a time.
type sample struct {
	At   time.Time `json:"at"`
	Free uint64    `json:"free"`
}

// history has the samples of each directory, the oldest first.
type history map[string][]sample

// New makes a Watcher.
func New(cfg Config) *Watcher { return &Watcher{cfg: cfg} }

// Trouble says which disk is nearly full, or when it will be; empty if none will be within a week.
func (w *Watcher) Trouble() string {
	if text := w.trouble.Load(); text != nil {
		return *text
	}
	return ""
}

// Run measures until ctx ends.
func (w *Watcher) Run(ctx context.Context) error {
	var stored history
	_ = atomicfile.ReadJSON(w.cfg.File, &stored) // if it is missing or damaged, measuring begins anew
	past := history{}
	maps.Copy(past, stored)
	for range wait.NowAndTicks(ctx, lookEvery) {
		if !w.look(past) {
			continue
		}
		if err := atomicfile.WriteJSON(w.cfg.File, past); err != nil {
			w.cfg.Logger.Warn("cannot save the measurements of free disk space", "error", err)
		}
	}
	return nil
}

// look updates the trouble and the history, and reports whether that has a new sample.
func (w *Watcher) look(past history) (sampled bool) {
	now, trouble := w.cfg.Now().Round(0), "" // by the wall clock, as the samples in the file
	for _, dir := range w.cfg.Dirs {
		free, total, err := w.cfg.Space(dir)
		if err != nil || total == 0 {
			continue
		}
		present := sample{now, free}
		samples := slices.DeleteFunc(past[dir], func(s sample) bool {
			return !s.At.Before(now) || now.Sub(s.At) > week
		})
		if trouble == "" {
			trouble = judge(dir, samples, present, total)
		}
		if len(samples) == 0 || now.Sub(samples[len(samples)-1].At) >= sampleEvery {
			samples, sampled = append(samples, present), true
		}
		past[dir] = samples
	}
	w.trouble.Store(&trouble)
	return sampled
}

func judge(dir string, samples []sample, present sample, total uint64) string {
	free := present.Free
	room := fmt.Sprintf("%s of %s are free", size(float64(free)), size(float64(total)))
	if free < total/100 || free < min(total/20, littleRoom) {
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

// growth is by how many bytes a second the free space shrinks. The steepest intervals count only as steep
// as the next one, so that a burst adds nothing.
func growth(samples []sample) float64 {
	var rates, seconds []float64
	for i, s := range samples[1:] {
		took := s.At.Sub(samples[i].At).Seconds()
		rates, seconds = append(rates, (float64(samples[i].Free)-float64(s.Free))/took), append(seconds, took)
	}
	steepest := slices.Sorted(slices.Values(rates))[len(rates)-1-bursts]
	var grown, during float64
	for i, rate := range rates {
		grown += min(rate, steepest) * seconds[i]
		during += seconds[i]
	}
	return grown / during
}

func size(bytes float64) string {
	if bytes < 1<<30 {
		return fmt.Sprintf("%.1f MiB", bytes/(1<<20))
	}
	return fmt.Sprintf("%.1f GiB", bytes/(1<<30))
}
