package auditread

import (
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// FilterWarnings returns a warning for each kind of record that a user would expect but that the query cannot
// find.
func FilterWarnings(req *iapmeshv1.QueryRequest) (warnings []string) {
	if req.Errors && req.Decision != "" {
		warnings = append(warnings, "Some errors may be missing: the status of a slow or failed request is in "+
			"a separate record without a decision. To find all errors, remove the decision filter.")
	}
	if req.RateLimited {
		warnings = append(warnings, "Only a client's first rate-limited request in each minute has its own "+
			"record. The others are counted, and appear within a minute.")
	}
	return warnings
}
