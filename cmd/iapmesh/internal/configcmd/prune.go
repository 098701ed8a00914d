package configcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/release/skew"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// terraformSource is the source of the resources that the Terraform provider has written.
const terraformSource = "terraform"

// manyRoutes is the number of routes from which a script may not prune more of them than its files have.
const manyRoutes = 10

func pruneFlag(cmd *cobra.Command, into *bool) {
	cmd.Flags().BoolVar(into, "prune", false, "also delete resources that are not in the files")
}

// addPruned adds to the request the deletion of each resource in force that the files do not have. It also
// makes the request fail if somebody changes any of the resources in between.
func addPruned(ctx context.Context, c *cli.Context, a *applyRun, skipped []string) error {
	req := a.req
	for _, path := range skipped {
		given := slices.ContainsFunc(a.files, func(file string) bool { return linkTarget(file) == linkTarget(path) })
		if !given && (isFolder(path) || hasResources(path)) {
			return cli.Hint(fault.New(fault.Invalid, "--prune: %s was skipped, so its resources would be deleted", path),
				"Nothing was applied. Pass it with -f as well, or move it out of the directory.")
		}
	}
	inForce, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources, &iapmeshv1.GetResourcesRequest{})
	if err != nil {
		return err
	}
	mentioned, kinds := map[string]bool{}, map[string]bool{}
	guard := func(ref string) {
		if _, named := req.Base[ref]; !named {
			req.Base[ref] = inForce.Hashes[ref] // empty: it must not exist
		}
	}
	for _, r := range req.Resources {
		mentioned[refOf(r)], kinds[r.Kind] = true, true
		guard(refOf(r))
	}
	for _, ref := range req.Delete {
		mentioned[ref] = true
	}
	owned := map[string]bool{} // a resource that Terraform has adopted keeps its first source
	for _, e := range inForce.Manifest.GetEntries() {
		owned[e.Kind+"/"+e.Name] = e.Owner != ""
	}
	for _, r := range inForce.Resources {
		guard(refOf(r))
		switch {
		case mentioned[refOf(r)]:
		case r.Source == terraformSource, owned[refOf(r)]:
			c.Note("--prune keeps %s because it is managed by Terraform", refOf(r))
		case isUnreadable(r):
			c.Note("warning: %s is not pruned, because this version cannot read it. %s", refOf(r), skew.Advice)
		case !kinds[r.Kind] && (r.Kind == "Settings" || r.Kind == "Route"):
			return cli.Hint(fault.New(fault.Invalid, "--prune: the files have no %s, so they appear to be only "+
				"part of the configuration", r.Kind), "Nothing was applied. Pass all files with -f, or list the resources "+
				"to delete with --delete.")
		default:
			a.pruned, req.Delete = append(a.pruned, r), append(req.Delete, refOf(r))
		}
	}
	if n := routesIn(a.pruned); a.yes && n >= manyRoutes && n > routesIn(req.Resources) {
		return cli.Hint(fault.New(fault.Invalid, "--prune would delete %d routes, more than the files contain", n),
			"Nothing was applied. If no files are missing, confirm interactively (without --yes), or use --delete.")
	}
	return nil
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

// confirmPrune shows on stderr what a request would delete and who would gain access. Unless the user has
// said yes already, it then asks them. ask is nil without a terminal.
func confirmPrune(ctx context.Context, c *cli.Context, a *applyRun, ask func(string, bool) (string, error)) error {
	dryRun := proto.CloneOf(a.req)
	dryRun.DryRun = true
	resp, err := sendApply(ctx, c, a, dryRun)
	if err != nil {
		return err
	}
	// Also an older leader, which warns of nothing, must not lift a forbid in silence.
	preview, err := previewApply(ctx, c, resp, 0)
	if err != nil {
		return cli.Hint(fmt.Errorf("find who gains and loses access: %w", err), "Nothing was applied.")
	}
	count, t := phrase.Count(len(a.pruned), "resource"), c.StdoutTable()
	t.Line("--prune deletes %s:", count)
	for _, r := range a.pruned {
		t.Row("  "+refOf(r), r.Source)
	}
	previewRows(t, preview)
	if err := t.Flush(c.Stderr); err != nil || a.yes {
		return err
	}
	if ask == nil {
		return cli.Hint(errors.New("--prune requires confirmation"),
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
