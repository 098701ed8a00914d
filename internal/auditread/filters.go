package auditread

import (
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// deviceSearchFeature was added in the same release as the search by device.
const deviceSearchFeature = "device-dns-names"

// checkFilters rejects a record from an aggregator that has ignored a filter. An empty response needs no
// check, because another filter could only have removed records.
func checkFilters(req *iapmeshv1.QueryRequest, resp *iapmeshv1.QueryResponse) error {
	needsSupport := req.GetDevice() != "" || req.GetRegion() != "" || req.GetErrors() || req.GetRateLimited()
	if needsSupport && resp.GetFilterVersion() == 0 {
		return fault.New(fault.Conflict,
			"its release cannot filter by device, region, errors or rate limiting: upgrade it")
	}
	return nil
}

// FilterWarnings returns a warning for each kind of record that a user would expect but that the query cannot
// find. features maps each aggregator's name to its features.
func FilterWarnings(req *iapmeshv1.QueryRequest, features map[string][]string) (warnings []string) {
	if req.Errors && req.Decision != "" {
		warnings = append(warnings, "Some errors may be missing: the status of a slow or failed request is in "+
			"a separate record without a decision. To find all errors, remove the decision filter.")
	}
	if req.RateLimited {
		warnings = append(warnings, "Only a client's first rate-limited request in each minute has its own "+
			"record. The others are counted, and appear within a minute.")
	}

	if strings.Index(req.Text, "/") > 0 { // the text may be a device's AUTHORITY/ID
		for _, name := range slices.Sorted(maps.Keys(features)) {
			if !slices.Contains(features[name], deviceSearchFeature) {
				warnings = append(warnings, "Aggregator "+name+" runs an older release and cannot search by device.")
			}
		}
	}
	return warnings
}
