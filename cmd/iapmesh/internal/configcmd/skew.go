package configcmd

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// isUnreadable reports whether a stored resource is too new for this version to decode.
func isUnreadable(r *iapmeshv1.Resource) bool {
	_, gap := skew.Decode(r)
	return gap != nil
}

// guardUnreadable rejects a request that replaces a stored resource that this version cannot read, because
// the files cannot contain the new field or value. For a dry run it adds findings instead, so that the other
// changes are still shown.
func guardUnreadable(ctx context.Context, c *cli.Context, req *iapmeshv1.ApplyRequest, in *resourceFiles) error {
	gaps, err := replacedGaps(ctx, c, req.Resources)
	if err != nil || len(gaps) == 0 {
		return err
	}

	// If the leader cannot read its own configuration either, allow the replacement, because it is the way to
	// repair the mesh.
	_, err = cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.Apply, &iapmeshv1.ApplyRequest{DryRun: true})
	repairs := fault.Is(err, fault.Invalid)

	var refusals []error
	for _, gap := range gaps {
		text := "the files would drop a stored field or value: " + gap.String()
		switch {
		case repairs:
			in.warnOfGap(c, gap, text).Unproven = true
		case req.DryRun:
			in.warnOfGap(c, gap, "apply will be refused, because "+text).Unproven = true
		default:
			refusals = append(refusals, fault.About(fault.New(fault.Invalid, "%s", text), finding.Object(gap.Name())))
		}
	}
	return cli.Hint(errors.Join(refusals...),
		"Nothing was applied. %s To apply only the other resources, remove this one from the files.", skew.Advice)
}

// replacedGaps returns the gaps (unknown fields or values) of the stored resources that the request would
// change.
func replacedGaps(ctx context.Context, c *cli.Context, resources []*iapmeshv1.Resource) (gaps skew.Gaps, err error) {
	query := new(iapmeshv1.GetResourcesRequest)
	if len(resources) == 1 {
		query.Kind, query.Name = resources[0].Kind, resources[0].Name
	}
	stored, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources, query)
	if err != nil && !fault.Is(err, fault.NotFound) {
		return nil, err
	}

	specs := map[string][]byte{}
	for _, r := range resources {
		specs[refOf(r)] = r.Spec
	}
	for _, r := range stored.GetResources() {
		if spec, replaced := specs[refOf(r)]; replaced && !bytes.Equal(spec, r.Spec) {
			if _, gap := skew.Decode(r); gap != nil {
				gaps = append(gaps, gap)
			}
		}
	}
	return gaps, nil
}

func (in *resourceFiles) warnOfGap(c *cli.Context, gap *skew.Gap, text string) *iapmeshv1.Finding {
	c.Note("warning: %s", text)
	f := finding.New(diag.FindingNotChecked, text, finding.Object(gap.Name()))
	in.findings = append(in.findings, f)
	return f
}

// storedResources is a function that fetches the mesh's current configuration.
type storedResources func() (*iapmeshv1.GetResourcesResponse, error)

// parse is like resource.Parse, but also accepts the export of a newer mesh if stored is not nil. An
// unreadable document that still matches the stored resource is added to in.verbatim, and is blanked out in
// the returned text.
func (in *resourceFiles) parse(
	c *cli.Context, title string, data []byte, stored storedResources,
) (docs []resource.Document, rest []byte, err error) {
	docs, err = resource.Parse(title, data)
	if err == nil || stored == nil || !bytes.Contains(data, []byte(resource.BasePrefix)) {
		return docs, data, err
	}

	inForce, _ := stored() // if the mesh is unreachable, the parse error is returned
	texts := strings.Split(strings.ReplaceAll(string(data), "\r\n", "\n"), documentSeparator)
	before := len(in.verbatim)
	for _, r := range inForce.GetResources() {
		_, gap := skew.Decode(r)
		if gap == nil {
			continue
		}

		if i := indexOfExport(texts, r); i >= 0 {
			texts[i] = strings.Repeat("\n", strings.Count(texts[i], "\n")) // keeps the line numbers
			// Use the stored resource's hash as the base, so that the apply conflicts if the resource changes in
			// the meantime.
			hash := resource.HashOf(gap.Ref, r.Spec)
			in.verbatim, in.bases[refOf(r)] = append(in.verbatim, r), hash[:]
			in.warnOfGap(c, gap, gap.String()+", and leaves it unchanged")
		} else if bytes.Contains(data, []byte(r.Name)) {
			in.warnOfGap(c, gap, gap.String()+", and cannot edit it")
		}
	}
	if len(in.verbatim) == before {
		return nil, data, err
	}

	rest = []byte(strings.Join(texts, documentSeparator))
	docs, err = resource.Parse(title, rest)
	if errors.Is(err, resource.ErrNoResource) {
		err = nil
	}
	return docs, rest, err
}

const documentSeparator = "\n---\n"

// indexOfExport finds the YAML document that is the unedited export of a resource, or returns -1.
func indexOfExport(texts []string, r *iapmeshv1.Resource) int {
	exported, err := strictyaml.FromJSON(r.Spec)
	if err != nil {
		return -1
	}

	return slices.IndexFunc(texts, func(text string) bool {
		for strings.HasPrefix(text, "#") {
			_, text, _ = strings.Cut(text, "\n")
		}
		return strings.TrimSpace(text) == string(bytes.TrimSpace(exported))
	})
}

// readResourcesToApply is like readResources, but queries the mesh so that it can accept the export of a
// newer release.
func readResourcesToApply(ctx context.Context, c *cli.Context, names []string) (*resourceFiles, error) {
	return readResources(c, names, func() (*iapmeshv1.GetResourcesResponse, error) {
		return cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources, nil)
	})
}
