package configcmd

import (
	"context"
	"encoding/json"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// checkEditor rejects the flags that a zone editor cannot use, and limits --prune-applied to the editor's
// zones. It exists only to give clear messages; the leader enforces the limits.
func (a *applyRun) checkEditor(ctx context.Context, c *cli.Context) error {
	if !a.strict && !a.prunes() {
		return nil
	}

	own, err := ownSession(ctx, c)
	if len(own.GetZones()) == 0 || own.Role == iapmeshv1.AdminRole_ADMIN_ROLE_OWNER {
		return err
	}

	// An editor who is also a viewer can still preview what an owner would do.
	isViewer := own.Role != iapmeshv1.AdminRole_ADMIN_ROLE_EDITOR
	switch {
	case a.strict && !isViewer:
		return cli.Hint(flagRequires("--strict", keyring.Viewer),
			"Nothing was applied. Editors do not get the full access analysis, so omit --strict.")
	case a.prune && (!isViewer || !a.req.DryRun):
		return cli.Hint(flagRequires("--prune", keyring.Owner),
			"Nothing was applied. To delete routes of your zone, use --prune-applied or --delete.")
	case a.pruneApplied && (!isViewer || a.appliedBy == ""):
		a.zones = own.Zones
	}
	return nil
}

func flagRequires(flag string, role keyring.AdminRole) error {
	return fault.WithCode(fault.New(fault.Denied, "%s requires the role %s", flag, role),
		diag.ErrorRoleRequired, diag.AdminRole.Ref(string(role)))
}

// ownSession returns the caller's session, or nil for a stored profile.
func ownSession(ctx context.Context, c *cli.Context) (*iapmeshv1.AdminSession, error) {
	p, err := c.LoadProfile()
	if err != nil || p.Session == nil {
		return nil, err
	}

	resp, err := cli.Unary(ctx, c, iapmeshv1.AdminServiceClient.ListAdmins, nil)
	for _, s := range resp.GetSessions() {
		if s.Id == p.Session.ID {
			return s, nil
		}
	}
	return nil, err
}

// pruneScope returns the stored resources that are candidates for pruning. For an editor, these are the
// routes of the editor's zones. --prune excludes the routes of zones that are delegated before or after the
// change.
func (a *applyRun) pruneScope(c *cli.Context, stored *storedConfig) (scope []*iapmeshv1.Resource) {
	delegated := map[string]bool{}
	for _, r := range slices.Concat(stored.resources, a.req.Resources) {
		if r.Kind == "Zone" && zoneFieldsOf(r).Editors != nil {
			delegated[r.Name] = true
		}
	}
	if len(delegated) == 0 {
		return stored.resources
	}

	mentioned, kept := a.mentioned(), map[string]int{}
	var spared []*iapmeshv1.Resource
	for _, r := range stored.resources {
		switch zone := zoneFieldsOf(r).Zone; {
		case a.prune && delegated[zone] && !mentioned[refOf(r)]:
			kept[zone]++
			spared = append(spared, r)
		case a.zones == nil, slices.Contains(a.zones, zone):
			scope = append(scope, r)
		}
	}

	for _, zone := range slices.Sorted(maps.Keys(kept)) {
		c.Note("--prune keeps %s in Zone/%s because the zone has editors", phrase.Count(kept[zone], "route"), zone)
	}
	warnOfLeftovers(c, stored, spared)
	return scope
}

// warnOfLeftovers warns about the routes that --prune keeps in delegated zones although they do not belong to
// the zone's team.
func warnOfLeftovers(c *cli.Context, stored *storedConfig, routes []*iapmeshv1.Resource) {
	owners := map[string]bool{} // editors can write only routes, so other writers are owners
	for _, r := range stored.resources {
		for _, name := range stored.provenance(r).GetAppliedBy() {
			owners[name] = owners[name] || r.Kind != "Route"
		}
	}

	mayBeEditor := func(name string) bool { return !owners[name] }
	for _, r := range routes {
		if stored.manager(r) != "" || isUnreadable(r) {
			continue
		}

		var why string
		config, appliedBy := stored.compiled(), stored.provenance(r).GetAppliedBy()
		switch route := config.Route(r.Name); {
		case route != nil && config.DelegatedZones[route.Zone] == nil:
			why = "it was written before the zone had editors"
		case route != nil && !zonecheck.Editable(config, route):
			why = "the zone's editors cannot change it"
		case len(appliedBy) > 0 && !slices.ContainsFunc(appliedBy, mayBeEditor):
			why = "only owners have applied it"
		default:
			continue
		}
		c.Note("warning: %s is not in the files, and %s. --prune keeps it because Zone/%s has editors: to "+
			"delete it, add --delete route/%s", refOf(r), why, zoneFieldsOf(r).Zone, r.Name)
	}
}

// zoneFields holds the zone-related fields, which can be decoded even from a resource that is too new for
// this version.
type zoneFields struct {
	Zone    string          `json:"zone"`    // set for a Route
	Editors json.RawMessage `json:"editors"` // set for a Zone
}

func zoneFieldsOf(r *iapmeshv1.Resource) (f zoneFields) {
	_ = json.Unmarshal(r.Spec, &f) // an unreadable resource is never pruned
	return f
}
