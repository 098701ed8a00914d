package configcmd

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const previewAttempts = 8

// previewWithRetries previews a dry run, and repeats the dry run if the configuration has changed in between.
// It gives up if the diff is no longer the same, because the diff has already been printed.
func previewWithRetries(
	dryRun *iapmeshv1.ApplyResponse, repeat func() (*iapmeshv1.ApplyResponse, error),
	preview func(*iapmeshv1.ApplyResponse) (*access.Preview, error),
) (*iapmeshv1.ApplyResponse, *access.Preview, error) {
	same := func(a, b *iapmeshv1.ResourceChange) bool { return proto.Equal(a, b) }
	for attempt := 1; ; attempt++ {
		result, previewErr := preview(dryRun)
		if !fault.Is(previewErr, fault.Conflict) || attempt == previewAttempts {
			return dryRun, result, previewErr
		}

		next, err := repeat()
		if err != nil {
			return nil, nil, err
		}
		if !slices.EqualFunc(dryRun.Changes, next.Changes, same) {
			return nil, nil, previewErr
		}
		dryRun = next
	}
}
