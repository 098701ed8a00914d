package console

import (
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Values of the audit page's "answer" parameter, and the names of the matching CLI flags.
const (
	showErrors      = "errors"
	showRateLimited = "rate-limited"
)

// kindFailure marks an outcome record that gets its own row on the audit page. It is never stored.
const kindFailure audit.Kind = "failure"

// searchRows runs the audit page's search. A slow request has its status in a separate outcome record, so a
// search for errors finds only that record, which then has to represent the request.
func (v *visit) searchRows(mesh *access.Mesh, req *iapmeshv1.QueryRequest) (*access.Found, error) {
	found, err := mesh.Search(v.r.Context(), req)
	if err != nil || !req.Errors {
		return found, err
	}

	type failure struct {
		request, route string
		status         int
	}
	hasRow := map[failure]bool{}
	for _, r := range found.Records {
		if r.Kind == audit.KindDecision {
			hasRow[failure{r.RequestID, r.Route, r.Status}] = true
		}
	}

	for i, r := range found.Records {
		if key := (failure{r.RequestID, r.Route, r.Status}); r.Kind == audit.KindOutcome && !hasRow[key] {
			found.Records[i].Kind = kindFailure
			hasRow[key] = true
		}
	}
	return found, nil
}

func failureCell(r *audit.Record) cell {
	return cell{State: warning, Text: "Failed", Small: number(r.Status) + " in " + took(r.DurationMS),
		SmallLink: "/requests/" + url.PathEscape(r.RequestID)}
}

// filterWarnings says which records a search cannot find.
func (v *visit) filterWarnings(req *iapmeshv1.QueryRequest) []string {
	features := map[string][]string{}
	for _, n := range v.view.Keyring.Aggregators() {
		features[n.Name] = n.Features
	}
	return auditread.FilterWarnings(req, features)
}

// auditRegionOptions lists the mesh's regions, and the chosen region even if it no longer has nodes.
func (v *visit) auditRegionOptions(chosen string) []option {
	regions := []string{chosen}
	for _, n := range v.view.Keyring.Nodes {
		regions = append(regions, n.Region)
	}
	slices.Sort(regions)

	all := options(chosen, "", "All")
	for _, region := range slices.Compact(regions) {
		if region != "" {
			all = append(all, options(chosen, region, printable(region))...)
		}
	}
	return all
}
