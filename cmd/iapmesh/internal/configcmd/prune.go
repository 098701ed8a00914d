package configcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// manyRoutes is the threshold of a safety check. An unattended prune is refused if it would delete at least
// this many routes, and more routes than the files contain.
const manyRoutes = 10

func (a *applyRun) addPruneFlags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&a.prune, "prune", false, "also delete resources that are not in the files")
	cmd.Flags().BoolVar(&a.pruneApplied, "prune-applied", false,
		"like --prune, but only for resources that you have applied from files")
}

func (a *applyRun) checkPruneFlags() error {
	switch {
	case a.prune && a.pruneApplied:
		return cli.Usagef("--prune cannot be combined with --prune-applied")
	case a.yes && !a.prunes():
		return cli.Usagef("--yes can only be used with --prune or --prune-applied")
	case a.appliedBy != "" && !a.pruneApplied:
		return cli.Usagef("--applied-by can only be used with --prune-applied")
	case a.appliedBy != "" && !strings.HasPrefix(a.appliedBy, servicePrefix):
		return cli.Usagef("--applied-by %.80q: expected service/NAME", a.appliedBy)
	}
	return nil
}

func (a *applyRun) prunes() bool { return a.prune || a.pruneApplied }

// pruneFlag returns the name of the prune flag in use, for messages.
func (a *applyRun) pruneFlag() string {
	if a.pruneApplied {
		return "--prune-applied"
	}
	return "--prune"
}

// checkSkipped refuses to prune if a directory contains resources that were skipped.
func (a *applyRun) checkSkipped(skipped []string) error {
	for _, path := range skipped {
		given := slices.ContainsFunc(a.files, func(file string) bool { return linkTarget(file) == linkTarget(path) })
		if !given && (isFolder(path) || hasResources(path)) {
			return cli.Hint(fault.New(fault.Invalid, "%s: %s was skipped, so its resources would be deleted", a.pruneFlag(), path),
				"Nothing was applied. Pass it with -f as well, or move it out of the directory.")
		}
	}
	return nil
}

func (a *applyRun) checkAppliedBy(inForce *iapmeshv1.GetResourcesResponse) error {
	name, given := strings.CutPrefix(a.appliedBy, servicePrefix)
	if ref := "Service/" + name; given && !a.mentioned()[ref] && inForce.Hashes[ref] == nil {
		return cli.Usagef("--applied-by %.80q: no such Service in the mesh or in the files", a.appliedBy)
	}
	return nil
}

// addPruned adds deletions to the request for the resources in scope that are missing from the files.
func (a *applyRun) addPruned(
	ctx context.Context, c *cli.Context, stored *storedConfig, scope []*iapmeshv1.Resource,
) (err error) {
	req := a.req
	mentioned, kinds := a.mentioned(), map[string]bool{}
	for _, r := range req.Resources {
		kinds[r.Kind] = true
	}

	for _, r := range scope {
		switch manager := stored.manager(r); {
		case mentioned[refOf(r)]:
		case manager != "":
			a.keepFor(c, stored, r, manager)
		case isUnreadable(r):
			c.Note("warning: %s is not pruned, because this version cannot read it. %s", refOf(r), skew.Advice)
		case a.prune && !kinds[r.Kind] && (r.Kind == "Settings" || r.Kind == "Route"):
			return a.incompleteFiles(r.Kind)
		default:
			a.pruned = append(a.pruned, r)
		}
	}
	if a.pruneApplied {
		if a.pruned, err = a.selectApplied(c, stored, a.pruned); err != nil {
			return err
		}
	}
	a.listKept(c)

	unattended := a.yes || a.appliedBy != ""
	if n := routesIn(a.pruned); unattended && n >= manyRoutes && n > routesIn(req.Resources) {
		return cli.Hint(fault.New(fault.Invalid, "%s would delete %d routes, more than the files contain", a.pruneFlag(), n),
			"Nothing was applied. If no files are missing, confirm interactively (without --yes), or use --delete.")
	}

	a.keepForbids(c, stored)
	for _, r := range a.pruned {
		req.Delete = append(req.Delete, refOf(r))
	}
	if a.pruneApplied {
		return a.noteOthersWork(ctx, c, stored.writers)
	}
	return nil
}

// mentioned returns the set of resources that the request applies or deletes.
func (a *applyRun) mentioned() map[string]bool {
	refs := map[string]bool{}
	for _, r := range a.req.Resources {
		refs[refOf(r)] = true
	}
	for _, ref := range a.req.Delete {
		refs[ref] = true
	}
	return refs
}

func (a *applyRun) incompleteFiles(missing string) error {
	return cli.Hint(fault.New(fault.Invalid, "%s: the files have no %s, so they appear to be only part of the "+
		"configuration", a.pruneFlag(), missing),
		"Nothing was applied. Pass all files with -f, or list the resources to delete with --delete.")
}

func routesIn(resources []*iapmeshv1.Resource) (n int) {
	for _, r := range resources {
		if r.Kind == "Route" {
			n++
		}
	}
	return n
}

func refOf(r *iapmeshv1.Resource) string { return r.Kind + "/" + r.Name }

// confirmPrune prints to stderr what a request would delete and who would gain access, and then asks for
// confirmation unless --yes is set. ask is nil if there is no terminal.
func confirmPrune(
	ctx context.Context, c *cli.Context, a *applyRun, dryRun *iapmeshv1.ApplyResponse, ask func(string, bool) (string, error),
) error {
	preview, err := previewApply(ctx, c, dryRun, 0)
	if err != nil {
		return cli.Hint(fmt.Errorf("find who gains and loses access: %w", err), "Nothing was applied.")
	}

	count, t := phrase.Count(len(a.pruned), "resource"), c.StdoutTable()
	t.Line("%s deletes %s:", a.pruneFlag(), count)
	for _, r := range a.pruned {
		t.Row("  "+refOf(r), r.Source)
	}
	previewRows(t, preview)
	if err := t.Flush(c.Stderr); err != nil || a.yes {
		return err
	}

	if ask == nil {
		return cli.Hint(errors.New(a.pruneFlag()+" requires confirmation"),
			"Nothing was applied. To confirm, rerun the command with --yes.")
	}
	return askForYes(ask, "Apply the files and delete "+count+"?")
}

// askForYes returns cli.ErrDeclined unless the user answers a question with "yes".
func askForYes(ask func(string, bool) (string, error), question string) error {
	answer, err := ask(question+" Type yes: ", false)
	if err != nil && !errors.Is(err, cli.ErrNoAnswer) {
		return err
	}
	if !strings.EqualFold(strings.TrimSpace(answer), "yes") {
		return cli.ErrDeclined
	}
	return nil
}
