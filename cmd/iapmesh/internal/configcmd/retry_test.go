package configcmd

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestPreviewRetriesAfterUnrelatedChanges(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		conflicts int
		changes   []*iapmeshv1.ResourceChange
		ok        bool
	}{
		"unrelated changes": {conflicts: 2, ok: true},
		"constant changes":  {conflicts: previewAttempts},
		"different diff":    {conflicts: 1, changes: []*iapmeshv1.ResourceChange{{Name: "wiki"}}},
	} {
		next := &iapmeshv1.ApplyResponse{Changes: tc.changes}
		got, _, err := previewWithRetries(new(iapmeshv1.ApplyResponse),
			func() (*iapmeshv1.ApplyResponse, error) { tc.conflicts--; return next, nil },
			func(*iapmeshv1.ApplyResponse) (*access.Preview, error) {
				if tc.conflicts > 0 {
					return nil, fault.New(fault.Conflict, "changed")
				}
				return new(access.Preview), nil
			})

		if (err == nil) != tc.ok || tc.ok && got != next {
			t.Errorf("%s: previewWithRetries = %v, %v; want success = %v, and on success the latest dry run",
				name, got, err, tc.ok)
		}
	}
}
