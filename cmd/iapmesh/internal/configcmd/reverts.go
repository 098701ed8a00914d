package configcmd

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// revertCheck implements --refuse-reverts. The leader finds the reverts in a dry run, and pinVersions ensures
// that the apply replaces the versions that the dry run saw.
type revertCheck struct {
	refuse  bool
	allowed []string // the revisions that may be reverted
}

func (r *revertCheck) addFlags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&r.refuse, "refuse-reverts", false, "fail if the files would revert another writer's change")
	cmd.Flags().StringSliceVar(&r.allowed, "allow-revert", nil,
		"with --refuse-reverts: a `REVISION` that may be reverted, such as 1.42; may be repeated")
}

// parseFlags checks the flags, and rewrites the revisions in the form that findings use.
func (r *revertCheck) parseFlags() error {
	if len(r.allowed) > 0 && !r.refuse {
		return cli.Usagef("--allow-revert can only be used with --refuse-reverts")
	}

	for i, text := range r.allowed {
		parsed, err := revision.Parse(text)
		if err != nil {
			return cli.Usagef("--allow-revert: %v", err)
		}
		r.allowed[i] = parsed.String()
	}
	return nil
}

// check fails if the findings of a dry run include a revert that is not allowed.
func (r *revertCheck) check(ctx context.Context, c *cli.Context, findings finding.List) error {
	if !r.refuse {
		return nil
	}

	var revisions, objects []string
	for _, f := range findings {
		if f.Code == diag.FindingRevert && !slices.Contains(r.allowed, f.Revision) {
			revisions, objects = append(revisions, f.Revision), append(objects, f.Objects...)
		}
	}
	if len(revisions) == 0 {
		r.noteInherited(c, findings)

		// Check for support again, because during an upgrade an older control node may have become the leader and
		// handled the dry run.
		_, err := getWithWriters(ctx, c, "Settings", true)
		return err
	}

	slices.Sort(revisions)
	revisions = slices.Compact(revisions)
	err := fault.New(fault.Conflict, "--refuse-reverts: the files would revert %s",
		phrase.Count(len(revisions), "later change"))
	return cli.Hint(fault.WithCode(err, diag.ErrorRevertRefused, objects...),
		"Nothing was applied. To keep a change, make it in your files too. To revert on purpose, add --allow-revert %s",
		strings.Join(revisions, ","))
}

// noteInherited explains why a revert that appears in the warnings is not refused.
func (r *revertCheck) noteInherited(c *cli.Context, findings finding.List) {
	if slices.ContainsFunc(findings, func(f *iapmeshv1.Finding) bool {
		return f.Code == diag.FindingInheritedRevert && !slices.Contains(r.allowed, f.Revision)
	}) {
		c.Note("warning: --refuse-reverts does not refuse this revert, because it restores what another Service " +
			"applied. If you do not intend the revert, make the reverted change in your files and apply them")
	}
}

// getWithWriters returns the resources of one kind, or all resources if kind is empty. If required is true,
// it fails unless the leader tracks writers.
func getWithWriters(
	ctx context.Context, c *cli.Context, kind string, required bool,
) (*iapmeshv1.GetResourcesResponse, error) {
	resp, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources,
		&iapmeshv1.GetResourcesRequest{Kind: kind, WithWriters: true})
	if err == nil && required && resp.Writers == nil {
		return nil, cli.Hint(fault.New(fault.Invalid, "the leader does not support --refuse-reverts and --prune-applied"),
			"Nothing was applied. Upgrade the control nodes, or omit these flags.")
	}
	return resp, err
}

// pinVersions makes the request fail if one of its resources changes after inForce was read. With --prune, that
// applies to every resource. A base from the files takes precedence.
func (a *applyRun) pinVersions(inForce *iapmeshv1.GetResourcesResponse) {
	refs, resources := slices.Clone(a.req.Delete), a.req.Resources
	if a.prune {
		resources = slices.Concat(resources, inForce.Resources)
	}
	for _, r := range resources {
		refs = append(refs, refOf(r))
	}

	for _, ref := range refs {
		if _, named := a.req.Base[ref]; !named {
			a.req.Base[ref] = inForce.Hashes[ref] // an empty hash requires that the resource not exist
		}
	}
}
