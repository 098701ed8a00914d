package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// When Terraform deletes a whole application, it may delete a forbid or a stricter route before the public
// route that they restrict. The leader refuses that order, because the path would be public in between. So
// the protecting resource outlives the public route: it stays in the mesh as a leftover until the route is
// gone. See docs/decisions/0124-reverts-are-found-in-the-history.md.

// showExposure handles a planned deletion that would make a protected path public. If the run is expected to
// delete the public routes too, it returns their names. Otherwise it warns that the leader will refuse the
// deletion. f is the result of the deletion's dry run.
func (p *previewer) showExposure(
	ctx context.Context, ref resource.Ref, f findings, diags *diag.Diagnostics,
) (outlives []string) {
	missing := f.unconfirmed
	if f.refusal != nil && ref.Kind == "Route" { // Terraform deletes the route's policies first
		resp, _ := p.send(ctx, deletionOf(p.now.withUsers(ref)...))
		missing = slices.DeleteFunc(confirm.Missing(resp.GetFindings()),
			func(f *iapmeshv1.Finding) bool { return f.Confirmation != finding.Object(ref.String()) })
	}
	if len(missing) == 0 {
		return nil
	}

	p.awaitOtherResources(ctx)
	routes, refusal := publicRoutesOf(missing), refuseUnconfirmed(missing)
	if !p.expectDeletions(ref, routes, refusal) {
		p.report.addRefusal(ref, refusal, diags)
		return nil
	}
	return routes
}

// expectDeletions reports whether the run that deletes ref can be expected to delete all the named routes.
// Terraform plans a route only after the deletion of its dependents, so the answer may be a prediction. If it
// turns out to be wrong, noteRemaining fails the plan with the refusal.
func (p *previewer) expectDeletions(ref resource.Ref, names []string, refusal error) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	// A route that stayed in the mesh after a wrong prediction would have lost its own forbids.
	mayPredict := ref.Kind == "Policy" || len(forbidsOn(p.compiled.config, ref.Name)) == 0
	destroys := !p.mesh.refreshed.Load() && len(p.remaining) == 0

	var predicted []resource.Ref
	for _, name := range names {
		route := resource.Ref{Kind: "Route", Name: name}
		doc, _ := p.now.document(route)
		sameState := fromSameRun(p.now.owners[ref.String()], p.now.owners[route.String()])

		switch {
		case p.remaining[route]:
			return false
		case p.deleted[route]:
		case mayPredict && p.now.isFromTerraform(doc) && (destroys || sameState):
			predicted = append(predicted, route)
		default:
			return false
		}
	}

	for _, route := range predicted {
		put(&p.expectedGone, route, append(p.expectedGone[route], refusal))
	}
	return true
}

// deleteAfterRoutes postpones a deletion until the leader accepts it. A policy is marked as restored, so that
// it is deleted together with a route that it names, and so that later plans report it if it remains.
func (m *mesh) deleteAfterRoutes(ctx context.Context, ref resource.Ref, owner string) error {
	now, err := m.fetch(ctx, ref)
	if err != nil {
		return err
	}

	if doc, ok := now.document(ref); ok && ref.Kind == "Policy" {
		owner = restoredOwner
		_, err := iapmeshv1.NewConfigServiceClient(m).Apply(ctx, &iapmeshv1.ApplyRequest{
			Resources: []*iapmeshv1.Resource{messageOf(doc)},
			Base:      map[string][]byte{ref.String(): doc.Hash[:]},
			Owners:    map[string]string{ref.String(): owner},
		})
		if err != nil {
			return err
		}
	}

	m.deleteLater(ref, owner)
	return nil
}

func warnOfOutliving(ref resource.Ref, routes []string, diags *diag.Diagnostics) {
	diags.AddWarning(ref.String()+" stays in the mesh until its public route is deleted",
		fmt.Sprintf("Without it, a protected path of Route/%s would be public. This apply deletes it together "+
			"with that route. If the route remains, as with -target, so does %s, in no Terraform state. "+
			"Then import it, or run: iapmesh delete %s %s",
			phrase.Some(routes, maxListed), ref, strings.ToLower(ref.Kind), ref.Name))
}
