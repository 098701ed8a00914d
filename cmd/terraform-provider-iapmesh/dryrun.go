package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// findings is the result of one dry run.
type findings struct {
	refusal error
	failure error // set if the dry run could not be performed

	unconfirmed finding.List // the findings for which the leader would refuse the apply

	public []string // the routes that become public
	wider  []string // the warnings about wider access
	// sideEffects holds warnings about side effects, such as an administrator who loses a role, or a key that
	// loses a route in its scope.
	sideEffects []string
	warnings    []string // the other warnings that the change adds
	gains       []string // who gains access to which route
	gainers     string   // like gains, but without the route names
	unchecked   []string
}

// send performs a dry run of a request. It omits the base hashes, because Terraform itself shows changes made
// by other writers.
func (p *previewer) send(ctx context.Context, req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	return iapmeshv1.NewConfigServiceClient(p.mesh).Apply(ctx, &iapmeshv1.ApplyRequest{DryRun: true,
		Resources: req.Resources, Delete: req.Delete, Via: confighistory.ViaTerraform})
}

// isRefusal reports whether err means that the leader rejected a change, as opposed to a failed call.
func isRefusal(err error) bool {
	return fault.Is(err, fault.Invalid) || fault.Is(err, fault.NotFound) || fault.Is(err, fault.Conflict) ||
		fault.Is(err, fault.Exhausted) || fault.CodeOf(err) == meshdiag.ErrorZoneBounds
}

// isDeniedToEditor reports whether a read failed because the caller is only the editor of a zone.
func isDeniedToEditor(err error) bool { return fault.CodeOf(err) == meshdiag.ErrorRoleRequired }

func (p *previewer) dryRun(ctx context.Context, req *iapmeshv1.ApplyRequest) (f findings) {
	defer func(start time.Time) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.spent += time.Since(start)
	}(time.Now())

	resp, err := p.send(ctx, req)
	switch {
	case isRefusal(err):
		return findings{refusal: err}
	case err != nil:
		return findings{failure: err}
	}

	e := p.compiled.effectOf(resp.Changes)
	f = p.classify(resp.Findings, e)
	f.unconfirmed = confirm.Missing(resp.Findings)

	// A forbid that matches no routes deserves a warning only if an update caused it.
	updates := slices.ContainsFunc(resp.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action == "update" })
	if !updates && len(f.warnings) > 0 {
		f.warnings = without(f.warnings, e.emptyZoneWarnings(resp.Findings))
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	preview, err := (&access.Mesh{API: p.mesh}).Preview(ctx, resp, 0)
	if isDeniedToEditor(err) { // don't warn: the warning would be in every plan, and editors cannot fix it
		return f
	}
	if err != nil {
		f.unchecked = []string{"Not checked: who gains access: " + err.Error()}
		return f
	}

	f.describe("Who gains", preview.Gains, e)
	f.describe("Who may gain or lose", preview.Unclear, e)

	// The preview cannot evaluate some kinds, such as a TemporaryGroup. Creating or deleting one is routine.
	reroutes := slices.ContainsFunc(resp.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Kind == "Route" && !e.isNewAddress(ch.Name) })
	if updates || reroutes || len(preview.Unjudged) == 0 || len(preview.NotProven) > 0 {
		f.unchecked = preview.Notes
	}
	return f
}

// classify groups the leader's findings by the heading under which the plan shows them.
func (p *previewer) classify(all finding.List, e effect) (f findings) {
	all = p.withoutPlannedCertificates(all, e)
	f.public, f.wider = widenings(all)
	f.sideEffects = finding.Texts(sideeffect.Filter(all))
	f.warnings = without(p.withoutPlannedSecrets(all), slices.Concat(p.known, f.wider, f.sideEffects))
	return f
}

// describe adds a description of each access gain to f. It skips new applications, whose rules the plan shows
// anyway.
func (f *findings) describe(title string, gains []access.Effect, e effect) {
	for _, g := range gains {
		if e.isNewAddress(g.Route) && len(f.public) == 0 {
			continue
		}

		text := fmt.Sprintf("%s access to %s: %s\n  before: %s\n  after: %s", title, g.Route, g.Who(), g.Before,
			g.After)
		if g.Example != "" {
			text += "\n  for example: " + g.Example
		}
		f.gains = append(f.gains, text)
		f.gainers += g.Who() + ": " + g.After + "\n"
	}
}

// withoutPlannedSecrets returns the texts of the findings, except those about missing secrets that the plan
// creates. A dry run cannot include a secret.
func (p *previewer) withoutPlannedSecrets(all []*iapmeshv1.Finding) (texts []string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, f := range all {
		planned := slices.ContainsFunc(meshdiag.Secret.Names(f.Objects),
			func(name string) bool { return p.newSecrets[name] })
		if f.Code != meshdiag.FindingSecretMissing || !planned {
			texts = append(texts, f.Text)
		}
	}
	return texts
}

// withSecretsRenamed returns a copy of r in which the given secrets are replaced by random names.
func withSecretsRenamed(r *iapmeshv1.Resource, secrets map[string]bool) (resource.Document, error) {
	random := func() string { return "x" + strings.ToLower(rand.Text()) }
	field := func(name string) []byte { return []byte(`"secret":` + strconv.Quote(name)) }

	spec := r.Spec
	for name := range secrets {
		spec = bytes.ReplaceAll(spec, field(name), field(random()))
	}

	doc, err := resource.FromJSON(resource.Ref{Kind: r.Kind, Name: r.Name}, spec, r.Source)
	route, isRoute := doc.Spec.(*resource.Route)
	if err != nil || !isRoute {
		return doc, err
	}

	for _, names := range []map[string]string{route.SecretHeaders, route.AccountSecrets()} {
		for key, name := range names {
			if secrets[name] {
				names[key] = random()
			}
		}
	}
	return resource.NewDocument(route, r.Source)
}

// show adds the findings to diags as warnings. The messages about wider access are returned to the caller
// instead, unless a route becomes public.
func (p *previewer) show(ref resource.Ref, f findings, diags *diag.Diagnostics) (wider []string) {
	report := &p.report
	switch {
	case !p.mesh.isPlanning(): // the apply began during the dry run
		return nil
	case f.failure != nil:
		warnUnchecked(ref, f.failure.Error(), diags)
		return nil
	case f.refusal != nil:
		report.addRefusal(ref, f.refusal, diags)
		return nil
	case len(f.unconfirmed) > 0:
		report.addRefusal(ref, refuseUnconfirmed(f.unconfirmed), diags)
	}

	report.addSideEffects(ref, f.sideEffects, diags)
	report.add(warning{about: ref, summary: "The leader's dry run of " + ref.String(),
		texts: report.unseen(slices.Concat(f.warnings, f.unchecked))}, diags)

	wider = report.unseen(slices.Concat(f.wider, f.gains))
	if len(f.public) > 0 && len(wider) > 0 {
		warnOfPublic(f.public, wider, diags)
		return nil
	}
	return wider
}
