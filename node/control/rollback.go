package control

import (
	"fmt"
	"slices"

	"golang.org/x/mod/semver"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// lostRollback is a release that can run the mesh before a change, but not afterwards.
type lostRollback struct {
	release  string
	features []string // used by the change, but missing from the release; empty if no rollback is lost
}

// findLostRollback returns the newest release to which the mesh could no longer roll back after using these
// features. An upgrade can skip releases, so all releases since the mesh's creation are considered. A mesh
// that has not recorded the version that created it may be arbitrarily old.
func findLostRollback(table feature.Table, before *state.View, features []string) lostRollback {
	releases := []string{"0.2", version.PreviousRelease} // 0.2 has no features, and 0.1 needs a migration
	for _, f := range table {
		releases = append(releases, f.Since)
	}
	slices.SortFunc(releases, func(a, b string) int { return semver.Compare("v"+b, "v"+a) })

	for _, release := range slices.Compact(releases) {
		supported := table.Of(release)
		if semver.Compare(before.Keyring.Mesh.CreatedWith, "v"+release) > 0 ||
			len(feature.Missing(before.FeaturesInUse(), supported)) > 0 {
			break
		}

		if missing := feature.Missing(features, supported); len(missing) > 0 {
			return lostRollback{release, missing}
		}
	}
	return lostRollback{}
}

// findings returns a warning if a rollback is lost. refs are the objects that use the features, such as
// "Route/db".
func (l lostRollback) findings(refs ...string) finding.List {
	if len(l.features) == 0 {
		return nil
	}

	f := finding.New(diag.FindingRollbackEnds, fmt.Sprintf("%s: the first use of %s prevents a rollback to "+
		"release %s or earlier, even if you undo the change. Only restoring a snapshot from before the upgrade "+
		"can then take the mesh back (see docs/upgrading.md). Also upgrade CLIs and Terraform providers of "+
		"those releases, which may be unable to read the configuration",
		phrase.Some(refs, 3), feature.Text(l.features), l.release))
	for _, ref := range refs {
		f.Objects = append(f.Objects, finding.Object(ref))
	}
	return finding.List{f}
}

// rollbackFindings warns if a configuration change prevents a rollback that is currently possible.
func rollbackFindings(table feature.Table, before *state.View, change *checkedChange) finding.List {
	lost := findLostRollback(table, before, change.features)
	if len(lost.features) == 0 {
		return nil
	}

	var changed, users []string
	for _, ch := range change.changes {
		if ch.Action == "unchanged" {
			continue
		}

		ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
		changed = append(changed, ref.String())
		if ch.Action != "delete" && slices.ContainsFunc(table.OfResource(ch.Kind, ch.After),
			func(name string) bool { return slices.Contains(lost.features, name) }) {
			users = append(users, ref.String())
		}
	}

	switch {
	case len(users) > 0:
		return lost.findings(users...)
	// No single resource uses the feature, only their combination, so list all changed resources.
	case len(changed) > 0:
		return lost.findings(changed...)
	}
	return nil
}
