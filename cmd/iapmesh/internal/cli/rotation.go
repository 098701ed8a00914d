package cli

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// RotationProgress is the result of one poll of a rotation.
type RotationProgress struct {
	Lines []string // the last line is a summary
	Done  bool
	Size  int // size of the leader's response, in bytes
	// Details returns the lines to print before Lines. It may be nil. It is called at most once, after the last
	// poll, so it may make requests that are too expensive to repeat.
	Details func() []string
	// Warning returns a description of what the rotation has skipped. It may be nil. Like Details, it is called
	// at most once.
	Warning func() string
}

func (p RotationProgress) allLines() []string {
	if p.Details == nil {
		return p.Lines
	}
	return append(p.Details(), p.Lines...)
}

const (
	minPollInterval = 500 * time.Millisecond
	maxPollInterval = 10 * time.Second
	// pollBytes is how many bytes a command may download per minPollInterval. Larger responses are polled less
	// often.
	pollBytes = 64 << 10
	// pollRest is the minimum interval between large polls, as a multiple of the last poll's duration.
	pollRest = 5
	// maxFailedPolls is how many polls in a row may fail unexpectedly before the command gives up.
	maxFailedPolls = 3
)

// pollInterval returns the time from the start of one poll to the start of the next. Small responses always
// use minPollInterval, because they cost the leader little even if they are slow to arrive, for example over
// a long distance or during an election.
func pollInterval(size int, elapsed time.Duration) time.Duration {
	if size <= pollBytes {
		return minPollInterval
	}
	bySize := minPollInterval * time.Duration(size) / pollBytes
	return min(max(bySize, pollRest*elapsed), elapsed+maxPollInterval)
}

// FollowRotation polls a rotation until it is done, and prints the result. With --wait, it shows each new
// summary, and fails if the rotation takes too long. Without --wait, it stops after two seconds. The
// statusCmd argument is the command to suggest for checking progress.
func (c *Context) FollowRotation(
	ctx context.Context, resp proto.Message, statusCmd string, poll func(context.Context) (RotationProgress, error),
) error {
	last, err := c.pollRotation(ctx, poll)
	if err != nil {
		return err
	}

	if !last.Done && c.wait {
		if last.Size > pollBytes { // thousands of lines do not belong in an error
			last.Details = nil
		}
		progress := strings.Join(last.allLines(), "; ")
		if progress == "" {
			progress = "the leader has not reported its progress"
		}
		return Hint(fault.New(fault.Unavailable, "the rotation did not finish within %v: %s", c.waitTimeout,
			progress), "The rotation continues. To check progress: %s", statusCmd)
	}

	err = c.Print(resp, func(t *Table) {
		for _, line := range last.allLines() {
			t.Line("%s", line)
		}
		if !last.Done {
			t.Line("to check progress: %s", statusCmd)
		}
	})
	if last.Warning != nil { // on stderr, because the JSON output does not include the progress
		c.Note("warning: %s", last.Warning())
	}
	return err
}

// pollRotation polls until the rotation is done or the time limit expires, and returns the last successful
// result.
func (c *Context) pollRotation(
	ctx context.Context, poll func(context.Context) (RotationProgress, error),
) (last RotationProgress, _ error) {
	limit, cancel := context.WithTimeout(ctx, c.waitLimit())
	defer cancel()
	deadline, _ := limit.Deadline()

	var shown []string
	for failed := 0; ; {
		began := time.Now()
		current, err := poll(limit)
		switch {
		case err == nil && current.Done:
			return current, nil
		case err == nil:
			last, failed = current, 0
		case limit.Err() != nil, fault.Is(err, fault.Unavailable): // transient: retry, possibly with a new leader
		case fault.Is(err, fault.Internal), fault.Is(err, fault.Exhausted): // such as a stream that was reset
			failed++
			if failed == maxFailedPolls {
				return last, err
			}
		default:
			return last, err
		}

		if n := len(last.Lines); c.wait && n > 0 && !slices.Contains(shown, last.Lines[n-1]) {
			shown = append(shown, last.Lines[n-1])
			c.Note("%s", last.Lines[n-1])
		}

		elapsed := time.Since(began)
		pause := pollInterval(last.Size, elapsed) - elapsed
		if c.wait { // a rotation that finishes during the last pause must not be reported as unfinished
			pause = min(pause, max(time.Until(deadline)/2, minPollInterval))
		}
		if wait.Sleep(limit, pause) != nil || limit.Err() != nil {
			return last, ctx.Err()
		}
	}
}
