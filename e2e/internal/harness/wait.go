//go:build linux

package harness

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"
)

// How long things may take on a machine that is busy with others; what was measured is logged.
const (
	ReadyWithin = 2 * time.Minute // longer than dev waits itself: it says what is missing
	EndWithin   = time.Minute
	DoneWithin  = 90 * time.Second
	PollEvery   = 50 * time.Millisecond
)

// LoadWithin is how long a mesh under load may take for one step.
const LoadWithin = 90 * time.Second

// Eventually tries until it works; the last try says what was missing. It pauses for a tenth of the time that
// it has waited: a try often starts a process, and takes processor time from what it waits for.
func Eventually(t testing.TB, within time.Duration, what string, try func() error) {
	t.Helper()
	began, deadline := time.Now(), time.After(within)
	for {
		err := try()
		if err == nil {
			return
		}
		select {
		case <-deadline:
			t.Fatalf("wait until %s: %v", what, err)
		case <-time.After(min(max(time.Since(began)/10, PollEvery), 10*PollEvery)):
		}
	}
}

// Every calls f, and again so long after it returned, until ctx ends.
func Every(ctx context.Context, pause time.Duration, f func()) {
	ticker := time.NewTicker(pause)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			f()
		}
	}
}

// Contains returns an error unless text contains want.
func Contains(text, want string) error {
	if !strings.Contains(text, want) {
		return fmt.Errorf("want %q in %q", want, text[max(0, len(text)-2000):])
	}
	return nil
}

// Tail returns the last n lines of a text.
func Tail(text string, n int) string {
	lines := strings.Split(text, "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}
