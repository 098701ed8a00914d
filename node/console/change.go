package console

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A change of the configuration takes two requests. The first brings a file, and its page shows what would
// change. That page's form brings the file again, with the hash of each resource that the page showed as the
// one in force. So Apply refuses if somebody else has changed one of them meanwhile.

const fileName = "mesh.yaml"

var (
	errFileTooLarge = fault.New(fault.Invalid, "the console accepts files of up to %d KiB: use \"iapmesh "+
		"diff\" and \"iapmesh apply\"", maxFile>>10)
	errNoPreview = errors.New("cannot generate a preview")
)

// previewWithin limits how long one file may keep others waiting.
const previewWithin = 2 * time.Minute

func (v *visit) applyChange() (string, error) {
	file, err := v.sentFile()
	if err != nil {
		return "", err
	}
	if len(file) > maxFile {
		return "", errFileTooLarge
	}
	if !take(v.uploads) {
		return "", fault.New(fault.Exhausted, "another file is being checked: try again in a moment")
	}
	defer func() { <-v.uploads }()
	docs, err := resource.Parse(fileName, file)
	if err != nil {
		return "", err
	}
	if len(docs) == 0 {
		return "", fault.New(fault.Invalid, "the file has no resources")
	}
	bases, err := resource.Bases(fileName, file, docs)
	if err != nil {
		return "", err
	}
	exports, err := resource.Exports(fileName, file, docs)
	if err != nil {
		return "", err
	}
	req := &iapmeshv1.ApplyRequest{DryRun: true, Base: bases, Exports: exports}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name,
			Spec: d.JSON, Source: d.Source})
	}
	var refused error
	if v.r.PostFormValue("do") == "apply" {
		var rollout *iapmeshv1.Rollout
		if rollout, refused = v.applyAsShown(req.Resources, exports); refused == nil {
			return after("/access", rollout), nil
		}
	}
	dryRun, err := v.apply(req)
	if err == nil {
		v.tried, err = v.preview(file, dryRun)
	}
	switch {
	case refused == nil && fault.Is(err, fault.Unavailable):
		return "", fmt.Errorf("%w: %w", errNoPreview, err)
	case err == nil && v.tried.Data == nil:
		return "", nil // the file is in force, perhaps by a first call whose answer was lost
	}
	return "", cmp.Or(refused, err)
}

func (v *visit) apply(req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	return ask(v, iapmeshv1.NewConfigServiceClient, iapmeshv1.ConfigServiceClient.Apply, req)
}

func (v *visit) sentFile() ([]byte, error) {
	if again := v.r.PostFormValue("again"); again != "" {
		file, err := base64.StdEncoding.DecodeString(again)
		return file, fault.Wrap(fault.Invalid, err)
	}
	f, _, err := v.r.FormFile("file")
	if err != nil {
		return nil, fault.New(fault.Invalid, "choose a file first")
	}
	defer f.Close()
	file, err := io.ReadAll(f)
	return file, fault.Wrap(fault.Invalid, err)
}

func (v *visit) applyAsShown(
	resources []*iapmeshv1.Resource, exports map[string]string,
) (*iapmeshv1.Rollout, error) {
	req := &iapmeshv1.ApplyRequest{Resources: resources, Reason: v.reason(), Base: map[string][]byte{}}
	for _, field := range strings.Fields(v.r.PostFormValue("bases")) {
		ref, text, _ := strings.Cut(field, "=")
		hash, err := hex.DecodeString(text)
		if err != nil {
			return nil, errNoSuchButton
		}
		req.Base[ref] = hash
	}
	for _, r := range resources {
		if _, shown := req.Base[r.Kind+"/"+r.Name]; !shown {
			return nil, errNoSuchButton
		}
	}
	resp, err := v.applyFromExports(req, exports)
	if fault.Is(err, fault.Conflict) {
		return nil, fault.New(fault.Conflict, "someone else has changed the configuration since you saw the "+
			"preview. Check that your file would not undo their change")
	}
	return resp.GetRollout(), err
}

// applyFromExports applies a request and records its exports. It first checks the bases without the exports,
// because even a change from the same export makes the preview wrong.
func (v *visit) applyFromExports(
	req *iapmeshv1.ApplyRequest, exports map[string]string,
) (*iapmeshv1.ApplyResponse, error) {
	if len(exports) > 0 {
		if _, err := v.apply(&iapmeshv1.ApplyRequest{DryRun: true, Base: req.Base}); err != nil {
			return nil, err
		}
	}

	req.Exports = exports
	return v.apply(req)
}

type changePage struct {
	Effects              []effects
	Diff                 []diffLine
	How                  string
	Notes                []string
	Again, Bases, Reason string
	Needs                string
}

type effects struct {
	Title, State string
	Table        *table
}

type diffLine struct{ Kind, Text string } // Kind: title, +, - or empty

func changeScreen() *screen {
	return &screen{Section: "Access", Title: "Change preview", Heading: "Preview a change",
		Command: "iapmesh diff -f mesh.yaml"}
}

// change shows what a file would change if one was sent, and otherwise asks for one.
func (v *visit) change() (*screen, error) { return cmp.Or(v.tried, changeScreen()), nil }

func (v *visit) preview(file []byte, dryRun *iapmeshv1.ApplyResponse) (*screen, error) {
	s := changeScreen()
	ctx, cancel := context.WithTimeout(v.r.Context(), previewWithin)
	defer cancel()
	mesh, done := v.mesh()
	defer done()
	p, err := mesh.Preview(ctx, dryRun, access.RequestsDecided)
	if err != nil {
		return nil, err
	}
	data := &changePage{How: p.How, Reason: v.reason(), Again: base64.StdEncoding.EncodeToString(file),
		Notes: slices.Concat(p.Notes, resource.FileWarnings(fileName, file), dryRun.Warnings)}
	for _, ch := range dryRun.Changes {
		if err := data.add(ch); err != nil {
			return nil, err
		}
	}
	if len(data.Diff) == 0 {
		s.Heading, s.Lead = "This file changes nothing", "All of its resources match the configuration in force."
		return s, nil
	}
	for _, e := range []effects{{"Who gains access", good, v.effectsTable(p.Gains)},
		{"Who loses access", bad, v.effectsTable(p.Losses)},
		{"Who may gain or lose access", warning, v.effectsTable(p.Unclear)}} {
		if len(e.Table.Rows) > 0 {
			data.Effects = append(data.Effects, e)
		}
	}
	if !v.may(keyring.Owner) {
		data.Needs = v.needs(keyring.Owner, "apply a change")
	}
	for i, text := range data.Notes {
		data.Notes[i] = v.withTimes(text)
	}
	s.Heading, s.Lead, s.Data = printable(p.Headline), "Nothing has been changed yet.", data
	return s, nil
}

func (p *changePage) add(ch *iapmeshv1.ResourceChange) error {
	ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
	p.Bases += " " + ref.String() + "="
	if len(ch.Before) > 0 {
		before, err := resource.FromJSON(ref, ch.Before, "")
		if err != nil {
			return err
		}
		p.Bases += hex.EncodeToString(before.Hash[:])
	}
	lines, err := resource.Diff(withCompactDurations(ch.Kind, ch.Before),
		withCompactDurations(ch.Kind, ch.After))
	if len(lines) > 0 {
		p.Diff = append(p.Diff, diffLine{"title", ref.String()})
	}
	for i, line := range lines {
		switch line[0] {
		case '@':
			if i > 0 {
				p.Diff = append(p.Diff, diffLine{"", " …"})
			}
		case '+', '-':
			p.Diff = append(p.Diff, diffLine{line[:1], printable(line)})
		default:
			p.Diff = append(p.Diff, diffLine{"", printable(line)})
		}
	}
	return err
}

func (v *visit) effectsTable(all []access.Effect) *table {
	t := &table{Columns: []string{"Route", "Who", "Before", "After"}}
	for _, e := range all {
		who := cell{Text: capital(e.Who())}
		if len(e.Users) > 0 && e.Users[0].Requests > 0 {
			who.Small = e.Users[0].Name + " last tried it " + on(e.Users[0].Last, v.cfg.Now())
		}
		after := cell{Text: policyText(e.After)}
		if e.Partly && e.Example != "" {
			after.Small = "For example: " + v.withTimes(e.Example)
		}
		t.add(cell{Text: e.Route}, who, cell{Text: policyText(e.Before)}, after)
	}
	return t
}
