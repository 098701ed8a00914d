package main

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/compat"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/usertext"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func filesFlag(cmd *cobra.Command, into *[]string) {
	cmd.Flags().StringSliceVarP(into, "filename", "f", nil,
		"`FILE` or directory of mesh.yaml documents, - for standard input; may be repeated")
}

func deleteFlag(cmd *cobra.Command, into *[]string) {
	cmd.Flags().StringSliceVar(into, "delete", nil,
		"`TYPE/NAME` of a resource to delete in the same change, such as route/old; may be repeated")
}

func newApplyCommand(c *cli) *cobra.Command {
	var files []string
	req := new(iapmeshv1.ApplyRequest)
	cmd := c.changes(&cobra.Command{
		Use: "apply -f FILE", Short: "Apply files to the configuration: all of it, or nothing",
		Long: `Apply files to the configuration: all of it, or nothing if there is an error. Resources that the files do not
mention stay as they are. --delete removes one in the same change, so a route can get a new name without an
outage.

"iapmesh get -o yaml" writes a line "# base: HASH" above each resource. If somebody has changed the resource
since then, nothing is applied.`,
		Example: "  iapmesh diff -f mesh.yaml && iapmesh apply -f mesh.yaml --wait\n  iapmesh get all -o yaml > " +
			"mesh.yaml",
		RunE: func(cmd *cobra.Command, _ []string) error {
			resp, err := c.apply(cmd.Context(), files, req)
			if err != nil {
				return err
			}
			if err := c.awaitRollout(cmd.Context(), resp.Rollout); err != nil {
				return err
			}
			return c.printChanges(resp, nil, func(t *table) {
				changeRows(t, resp.Changes)
				rolloutLines(t, resp.Rollout)
			})
		},
	}, &req.Reason)
	filesFlag(cmd, &files)
	deleteFlag(cmd, &req.Delete)
	cmd.Flags().Lookup(outdatedFlag).Hidden = false
	return cmd
}

func newDiffCommand(c *cli) *cobra.Command {
	var files []string
	var requests uint32
	req := &iapmeshv1.ApplyRequest{DryRun: true}
	cmd := &cobra.Command{
		Use: "diff -f FILE", Short: "Show what apply would change, and who gains or loses access",
		Long: `Check the files in the same way as apply does, and show what would change. The exit status is 0 if
something would change, too. If you give --timeout, it limits the whole command.

To find who gains and who loses access, the old and the new configuration decide the same requests: test
requests at the limits of the policies, and recorded requests of the last 30 days. Users count with the groups
of their last sign-in. -o wide lists all of them.`,
		Example: "  iapmesh diff -f mesh.yaml\n  iapmesh diff -f mesh.yaml --requests 0 -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if requests > access.MaxRequestsDecided {
				return usagef("--requests %d: at most %d", requests, access.MaxRequestsDecided)
			}
			resp, err := c.apply(cmd.Context(), files, req)
			if err != nil {
				return err
			}
			if c.output == "table" { // first, because the rest can take a while
				if err := c.printDiff(resp.Changes); err != nil {
					return err
				}
			}
			preview, err := c.preview(cmd.Context(), resp, requests)
			if err != nil {
				return fmt.Errorf("find who gains and loses access: %w", err)
			}
			return c.printChanges(resp, preview, func(t *table) { previewRows(t, preview) })
		},
	}
	cmd.RunE = c.withinTimeout(cmd.RunE)
	cmd.Flags().Uint32Var(&requests, "requests", access.RequestsDecided,
		"decide at most this many recorded requests again; 0: do not read the audit log")
	filesFlag(cmd, &files)
	deleteFlag(cmd, &req.Delete)
	return cmd
}

func (c *cli) apply(ctx context.Context, files []string, req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	docs, bases, err := c.readResources(files)
	if err != nil {
		return nil, err
	}
	for _, d := range docs {
		ref := d.Ref()
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: d.JSON,
			Source: d.Source})
	}
	req.Base = bases
	if err := c.prepareDeletions(ctx, req); err != nil {
		return nil, err
	}
	resp, err := unary(ctx, c, iapmeshv1.ConfigServiceClient.Apply, req)
	if fault.Is(err, fault.Conflict) && len(bases) > 0 {
		return nil, hint(err,
			"Nothing was applied. Merge with what is there now; then put its new \"# base:\" line above your "+
				"document, or take the line away to replace it regardless.")
	}
	if fault.Is(err, fault.Invalid) {
		return nil, hint(err, "Nothing was applied.")
	}
	for _, text := range resp.GetWarnings() {
		c.note("warning: %s", text)
	}
	return resp, err
}

// prepareDeletions writes the kinds as the API wants them. A leader of 0.2 would apply the rest and delete
// nothing, so a dry run must show the deletions.
func (c *cli) prepareDeletions(ctx context.Context, req *iapmeshv1.ApplyRequest) error {
	if len(req.Delete) == 0 {
		return nil
	}
	for i, text := range req.Delete {
		kind, name, _ := strings.Cut(text, "/")
		kind, err := resource.CanonicalKind(kind)
		if err != nil || name == "" {
			return usagef("--delete %.80q: want TYPE/NAME, such as route/old", text)
		}
		req.Delete[i] = kind + "/" + name
	}
	dryRun, err := unary(ctx, c, iapmeshv1.ConfigServiceClient.Apply,
		&iapmeshv1.ApplyRequest{Resources: req.Resources, Delete: req.Delete, DryRun: true})
	if err != nil {
		return hint(err, "Nothing was applied.")
	}
	if !slices.ContainsFunc(dryRun.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action == "delete" }) {
		return hint(fault.New(fault.Invalid, "the leader does not know --delete"),
			"Nothing was applied. Upgrade the control nodes, or use \"iapmesh delete\".")
	}
	return nil
}

// readResources reads files, and those of directories, and the bases that they name.
func (c *cli) readResources(names []string) ([]resource.Document, map[string][]byte, error) {
	var docs []resource.Document
	bases := map[string][]byte{}
	sources := map[resource.Ref]string{}
	for _, name := range names {
		files, folder, before := []string{name}, isFolder(name), len(docs)
		if folder {
			var err error
			if files, err = c.yamlFiles(name); err != nil {
				return nil, nil, err
			}
		}
		for _, file := range files {
			data, err := c.readInput(file, resource.MaxFile)
			if errors.Is(err, usertext.TooLargeError(resource.MaxFile)) {
				err = hint(err, "Divide it into several files, and give their folder to -f.")
			}
			if err != nil {
				return nil, nil, err
			}
			title := file
			if file == "-" {
				title = "standard input"
			}
			read, err := resource.Parse(title, data)
			if folder && errors.Is(err, resource.ErrNoResource) {
				continue
			}
			if err != nil {
				return nil, nil, err
			}
			c.hintOldFields(compat.MeshFile, title, data)
			named, err := resource.Bases(title, data, read)
			if err != nil {
				return nil, nil, err
			}
			maps.Copy(bases, named)
			for _, d := range read {
				if first, twice := sources[d.Ref()]; twice {
					return nil, nil, fault.New(fault.Invalid, "%s: duplicate %s: the other one is at %s", d.Source,
						d.Ref(), first)
				}
				sources[d.Ref()] = d.Source
			}
			docs = append(docs, read...)
			if err := resource.CheckCount(len(docs)); err != nil {
				return nil, nil, fmt.Errorf("%s: %w", title, err)
			}
		}
		if len(docs) == before {
			return nil, nil, fault.New(fault.Invalid, "%s: %w", name, resource.ErrNoResource)
		}
	}
	return docs, bases, nil
}

// changedResource is a ResourceChange with its specs as they are.
type changedResource struct {
	Kind   string          `json:"kind"`
	Name   string          `json:"name"`
	Action string          `json:"action"`
	Before json.RawMessage `json:"before,omitempty"`
	After  json.RawMessage `json:"after,omitempty"`
}

func (c *cli) printChanges(resp *iapmeshv1.ApplyResponse, preview *access.Preview, table func(*table)) error {
	out := struct {
		Changes        []changedResource `json:"changes"`
		ManifestDigest string            `json:"manifest_digest"`
		Rollout        json.RawMessage   `json:"rollout,omitempty"`
		Access         *access.Preview   `json:"access,omitempty"`
	}{Changes: []changedResource{}, Access: preview, ManifestDigest: hex.EncodeToString(resp.ManifestDigest)}
	for _, ch := range resp.Changes {
		out.Changes = append(out.Changes, changedResource{ch.Kind, ch.Name, ch.Action, ch.Before, ch.After})
	}
	if resp.Rollout != nil {
		var err error
		if out.Rollout, err = encodeJSON(resp.Rollout); err != nil {
			return err
		}
	}
	return c.print(out, table)
}

func changeRows(t *table, changes []*iapmeshv1.ResourceChange) {
	unchanged := 0
	for _, ch := range changes {
		style := green
		switch ch.Action {
		case "unchanged":
			unchanged++
			continue
		case "update":
			style = yellow
		case "delete":
			style = red
		}
		t.row(cell{text: ch.Action, style: style}, ch.Kind+"/"+ch.Name)
	}
	if unchanged > 0 {
		t.line("%d unchanged", unchanged)
	}
}

// printDiff shows changes as a unified diff of YAML.
func (c *cli) printDiff(changes []*iapmeshv1.ResourceChange) error {
	t := c.newTable()
	for _, ch := range changes {
		lines, err := resource.Diff(ch.Before, ch.After)
		if err != nil {
			return err
		}
		if len(lines) > 0 {
			t.styled(bold, "--- in force: %s/%s", ch.Kind, ch.Name)
			t.styled(bold, "+++ new: %s/%s", ch.Kind, ch.Name)
		}
		for _, line := range lines {
			t.styled(map[byte]style{'@': cyan, '-': red, '+': green}[line[0]], "%s", line)
		}
	}
	return t.flush(c.stdout)
}
