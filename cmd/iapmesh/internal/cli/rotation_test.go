package cli

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// polledRotation is a rotation that a command follows with --wait, in virtual time.
type polledRotation struct {
	size     int           // size of each response
	latency  time.Duration // latency of each response
	duration time.Duration // time until the rotation finishes
	failures map[int]error // errors to return, keyed by poll number starting at 1

	polls, details int
	waited         time.Duration
	output         string
	err            error
}

func (r *polledRotation) follow(t *testing.T) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		c := New(nil, &out, t.Output())
		c.Output, c.wait, c.waitTimeout = "table", true, 5*time.Minute

		began := time.Now()
		details := func() []string {
			r.details++
			return []string{"details"}
		}
		r.err = c.FollowRotation(t.Context(), &iapmeshv1.Rollout{}, "iapmesh get session-keys",
			func(ctx context.Context) (RotationProgress, error) {
				r.polls++
				err := cmp.Or(wait.Sleep(ctx, r.latency), r.failures[r.polls])
				// An empty response can look like a finished rotation.
				done := err != nil || time.Since(began) >= r.duration
				return RotationProgress{Lines: []string{"summary"}, Done: done, Size: r.size, Details: details}, err
			})
		r.waited, r.output = time.Since(began), out.String()
	})
}

func TestRotationIsPolledLessOftenInLargeMeshes(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	for name, tc := range map[string]struct {
		polledRotation
		maxPolls int
		maxDelay time.Duration // allowed time between the end of the rotation and the end of the command
	}{
		"small":             {polledRotation{size: 5 << 10, latency: ms, duration: time.Minute}, 121, 500 * ms},
		"small and distant": {polledRotation{size: 5 << 10, latency: 400 * ms, duration: time.Minute}, 121, 500 * ms},
		"medium":            {polledRotation{size: 256 << 10, latency: 10 * ms, duration: time.Minute}, 31, 2000 * ms},
		"medium and slow":   {polledRotation{size: 256 << 10, latency: 2000 * ms, duration: time.Minute}, 7, 10_000 * ms},
		"large":             {polledRotation{size: 4 << 20, latency: 200 * ms, duration: time.Minute}, 7, 10_200 * ms},
		"just in time":      {polledRotation{size: 4 << 20, latency: 200 * ms, duration: 298 * time.Second}, 35, 2000 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			tc.follow(t)
			if tc.err != nil || tc.polls > tc.maxPolls || tc.waited > tc.duration+tc.maxDelay {
				t.Errorf("FollowRotation made %d polls in %v, error %v; want success in at most %v polls and within %v of the rotation's end",
					tc.polls, tc.waited, tc.err, tc.maxPolls, tc.maxDelay)
			}
			if tc.details != 1 || tc.output != "details\nsummary\n" {
				t.Errorf("details were fetched %d times and the output is %q; want one fetch, and the details followed by the summary",
					tc.details, tc.output)
			}
		})
	}
}

func TestFollowRotationRetriesOnlyTransientPollErrors(t *testing.T) {
	t.Parallel()
	timeout, reset := fault.New(fault.Unavailable, "timeout"), fault.New(fault.Internal, "stream reset")
	denied := fault.New(fault.Denied, "no role")
	for name, tc := range map[string]struct {
		failures map[int]error
		want     error
	}{
		"timeouts":            {map[int]error{1: timeout, 2: timeout, 3: timeout, 4: timeout}, nil},
		"occasional errors":   {map[int]error{1: reset, 2: reset, 4: reset, 5: reset}, nil},
		"a persistent error":  {map[int]error{2: reset, 3: reset, 4: reset}, reset},
		"a permanent refusal": {map[int]error{2: denied}, denied},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := polledRotation{duration: time.Minute, failures: tc.failures}
			r.follow(t)
			if !errors.Is(r.err, tc.want) || r.err == nil && r.waited < r.duration {
				t.Errorf("FollowRotation returned %v after %v, want error %v (and no success before the rotation ends)",
					r.err, r.waited, tc.want)
			}
		})
	}
}

func TestFollowRotationTimesOutWithLastProgress(t *testing.T) {
	t.Parallel()
	for want, r := range map[string]polledRotation{
		"within 5m0s: details; summary":                         {duration: time.Hour},
		"within 5m0s: summary":                                  {duration: time.Hour, size: 4 << 20},
		"within 5m0s: the leader has not reported its progress": {latency: time.Hour},
	} {
		r.follow(t)
		if r.err == nil || !strings.Contains(r.err.Error(), want) || r.waited != 5*time.Minute {
			t.Errorf("FollowRotation returned %v after %v, want an error containing %q after 5m", r.err, r.waited, want)
		}
	}
}

func TestRotationWarnsInEveryOutputFormat(t *testing.T) {
	t.Parallel()
	for _, format := range []string{"table", "json"} {
		var out, errs strings.Builder
		c := New(nil, &out, &errs)
		c.Output, c.wait, c.waitTimeout = format, true, time.Minute

		err := c.FollowRotation(t.Context(), &iapmeshv1.Rollout{}, "iapmesh get session-keys",
			func(context.Context) (RotationProgress, error) {
				return RotationProgress{Done: true, Warning: func() string { return "skipped px-1" }}, nil
			})
		if err != nil || !strings.Contains(errs.String(), "warning: skipped px-1") {
			t.Errorf("-o %s: error %v, stderr %q; want success and the warning \"skipped px-1\"", format, err, errs.String())
		}
	}
}
