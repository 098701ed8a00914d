package configcmd

import (
	"context"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
)

// notProven is in each warning of the leader for which the search for requests was not complete.
const notProven = "(not proven"

// requireProof implements --strict. preview may be nil.
func (a *applyRun) requireProof(warnings []string, preview *access.Preview) error {
	n := 0
	if preview != nil {
		n = len(preview.NotProven)
	}
	for _, text := range warnings {
		if strings.Contains(text, notProven) {
			n++
		}
	}

	if !a.strict || n == 0 {
		return nil
	}
	return fault.New(fault.Invalid, "--strict: %s not proven", phrase.Count(n, "result"))
}

// proveFirst makes a dry run, and fails if one of its warnings is not proven.
func (a *applyRun) proveFirst(ctx context.Context, c *cli.Context) error {
	dryRun := proto.CloneOf(a.req)
	dryRun.DryRun = true

	resp, err := sendApply(ctx, c, a, dryRun)
	if err != nil {
		return err
	}
	if err := a.requireProof(resp.Warnings, nil); err != nil {
		return cli.Hint(err, "Nothing was applied. Simplify the rules listed in the warnings, or omit --strict.")
	}
	return nil
}
