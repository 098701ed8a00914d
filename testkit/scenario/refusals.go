package scenario

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// RefusalsUntil waits until the audit log has a refusal of user for which last returns true, and returns the
// user's refusals, oldest first. A node ships its records in order, so the result includes all earlier
// refusals by the same node.
func RefusalsUntil(
	t *testing.T, mesh *nodetest.Mesh, user string, last func(audit.Record) bool,
) (refusals []audit.Record) {
	t.Helper()
	mesh.Eventually("the last refusal of "+user+" is recorded", func() bool {
		refusals = nil
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{User: user, Decision: audit.Deny}) {
			refusals = append(refusals, Decode(t, r))
		}
		return slices.ContainsFunc(refusals, last)
	})
	return refusals
}

// IsCall returns a function that selects the records of a refused call, such as "KeyService/IssueKey".
func IsCall(call string) func(audit.Record) bool {
	return func(r audit.Record) bool { return r.Detail["call"] == call }
}
