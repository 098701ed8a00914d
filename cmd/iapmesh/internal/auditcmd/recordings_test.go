package auditcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/access/recordings"
)

func TestPartialSearchDoesNotClaimThatNoRecordingsMatch(t *testing.T) {
	t.Parallel()
	for page, partial := range map[*recordings.Page]bool{
		{}: false, {Older: time.Now()}: true, {Missing: []string{"agg-1 did not answer."}}: true,
	} {
		if text := noRecordingText(page); strings.HasPrefix(text, "No matching recordings.") == partial {
			t.Errorf("noRecordingText(%+v) = %q, want \"No matching recordings.\" only after a complete search", page, text)
		}
	}
}
