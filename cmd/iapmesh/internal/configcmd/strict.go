package configcmd

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// notProven is in each warning of the leader for which the search for requests was not complete.
const notProven = "(not proven"

// requireProof implements --strict. routes are those whose comparison was not complete.
func (a *applyRun) requireProof(warnings, routes []string) error {
	n := len(routes)
	for _, text := range warnings {
		if strings.Contains(text, notProven) {
			n++
		}
	}

	if !a.strict || n == 0 {
		return nil
	}
	return fmt.Errorf("--strict: %s not proven", phrase.Count(n, "result"))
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
		return cli.Hint(err, "Nothing was applied. Simplify the rules that the warnings name, or leave out --strict.")
	}
	return nil
}
