//go:build linux

package harness

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"
)

// Timeouts, generous enough for a busy machine. Tests log the durations that they measure.
const (
	// ReadyWithin exceeds the timeout of `iapmesh dev`, whose own error explains what is not ready.
	ReadyWithin = 2 * time.Minute
	EndWithin   = time.Minute
	DoneWithin  = 90 * time.Second
	PollEvery   = 50 * time.Millisecond
)

// LoadWithin is how long a mesh under load may take for one step.
const LoadWithin = 90 * time.Second

// Eventually calls try until it succeeds. On timeout, it fails the test with the last error. Between
// attempts, it pauses for a tenth of the elapsed time, because an attempt often starts a process that
// competes for CPU with the code under test.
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
			t.Fatalf("timed out after %s waiting until %s: %v", within, what, err)
		case <-time.After(min(max(time.Since(began)/10, PollEvery), 10*PollEvery)):
		}
	}
}

// Every calls f at intervals of pause until ctx is canceled.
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
