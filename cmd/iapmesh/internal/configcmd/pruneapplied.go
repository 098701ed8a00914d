package configcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// servicePrefix is the prefix of a Service's name in the history.
const servicePrefix = identity.ServiceProvider + "/"

// selectApplied implements --prune-applied. It returns the missing resources that the caller, or the Service in
// --applied-by, has applied from files, and keeps the others.
func (a *applyRun) selectApplied(
	c *cli.Context, stored *storedConfig, missing []*iapmeshv1.Resource,
) (pruned []*iapmeshv1.Resource, err error) {
	var others []*iapmeshv1.Resource
	writers, routes := stored.writers, map[string]bool{}
	for _, r := range missing {
		service := writers.GetServices()[refOf(r)]
		_, applied := slices.BinarySearch(writers.GetAppliedByCaller(), refOf(r))
		if a.appliedBy != "" {
			applied = service == a.appliedBy
		}

		switch other := stored.provenance(r).GetSharedWith(); {
		case !applied:
			others = append(others, r)
			continue
		case r.Kind == "Settings", r.Kind == "Service" && service == servicePrefix+r.Name:
			return nil, a.incompleteFiles(refOf(r))
		case other != "":
			a.kept = append(a.kept,
				keptResource{ref: refOf(r), reason: "also applied by " + other, handedOver: true})
			continue
		case r.Kind == "Route":
			routes[r.Name] = true
		}
		pruned = append(pruned, r)
	}

	for _, r := range others {
		switch service := writers.GetServices()[refOf(r)]; {
		case service != "":
			a.keepFor(c, stored, r, service)
		case routes[requirementRoute(r)]: // a Policy cannot name a route that does not exist
			pruned, a.requirements = append(pruned, r), append(a.requirements, refOf(r))
		default:
			a.kept = append(a.kept, keptResource{ref: refOf(r), reason: "not managed by " + a.applier(c)})
		}
	}
	return pruned, nil
}

// applier returns the name of the writer whose files are being applied.
func (a *applyRun) applier(c *cli.Context) string { return cmp.Or(a.appliedBy, c.Profile.Name) }

// noteOthersWork prints a note for each pruned resource that someone else has written.
func (a *applyRun) noteOthersWork(
	ctx context.Context, c *cli.Context, writers *iapmeshv1.ResourceWriters,
) error {
	for _, r := range a.pruned {
		if slices.Contains(a.requirements, refOf(r)) {
			c.Note("--prune-applied also deletes %s, a requirement of Route/%s", refOf(r), requirementRoute(r))
		} else if err := noteOtherAuthor(ctx, c, r, writers.GetServices()[refOf(r)]); err != nil {
			return err
		}
	}
	return nil
}

// requirementRoute returns the route that r protects if r is an MFA or device requirement created in the
// console, or "" otherwise.
func requirementRoute(r *iapmeshv1.Resource) string { return resource.RouteOfRequirement(cedarOf(r)) }

// noteOtherAuthor prints a note if a resource that a Service manages was last changed by someone else.
func noteOtherAuthor(ctx context.Context, c *cli.Context, r *iapmeshv1.Resource, service string) error {
	if service == "" {
		return nil
	}

	resp, err := cli.Unary(ctx, c, iapmeshv1.ConfigHistoryServiceClient.ListConfigChanges,
		&iapmeshv1.ListConfigChangesRequest{Kind: r.Kind, Name: r.Name, PageSize: 1})
	for _, last := range resp.GetChanges() {
		if last.By != service && !last.Baseline {
			c.Note("--prune-applied deletes %s, which %s last changed at %s (revision %s, %s)", refOf(r),
				confighistory.Author(last), phrase.Time(last.At.AsTime()), cli.RevisionText(last.Revision),
				confighistory.Reason(last.Reason))
		}
	}
	return err
}

// checkRequirements refuses to delete another writer's MFA or device requirement if the application may stay
// reachable through another route, as it does after a rename.
func (a *applyRun) checkRequirements(dryRun *iapmeshv1.ApplyResponse) error {
	reroutes := slices.ContainsFunc(dryRun.Findings, func(f *iapmeshv1.Finding) bool {
		return f.Code == diag.FindingAddressRerouted || f.Code == diag.FindingAddressPublic
	})
	if len(a.requirements) == 0 || !reroutes && !slices.ContainsFunc(dryRun.Changes, givesNewAddress) {
		return nil
	}

	return cli.Hint(fault.New(fault.Invalid, "--prune-applied: another route may serve the application without %s",
		strings.Join(a.requirements, ", ")), "Nothing was applied. To keep a requirement, copy its Policy into your "+
		"files and change the route's name in it. Otherwise, delete the Policy first.")
}

// givesNewAddress reports whether a change creates a route, or changes a route's hosts or path.
func givesNewAddress(ch *iapmeshv1.ResourceChange) bool {
	if ch.Kind != "Route" || ch.Action == "delete" || ch.Action == "unchanged" {
		return false
	}

	var before, after resource.Route
	return json.Unmarshal(ch.Before, &before) != nil || json.Unmarshal(ch.After, &after) != nil ||
		!slices.Equal(before.Hosts, after.Hosts) || before.Path != after.Path
}
