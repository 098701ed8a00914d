package rollout

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// withoutUsers returns a copy of a status for a caller who must not learn about users. A warning that may
// name a user loses its details but stays in the list, so that the mesh does not appear healthier than it is.
func withoutUsers(status *iapmeshv1.Status) *iapmeshv1.Status {
	if !slices.ContainsFunc(status.Warnings, mayNameUser) {
		return status
	}

	status = proto.CloneOf(status)
	for i, w := range status.Warnings {
		if mayNameUser(w) {
			status.Warnings[i] = &iapmeshv1.Warning{Kind: w.Kind, Code: w.Code, Since: w.Since,
				Text: "the details of this warning may name users, so the job of a pull request cannot see them"}
		}
	}
	return status
}

func mayNameUser(w *iapmeshv1.Warning) bool {
	switch w.Kind {
	case iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL, iapmeshv1.WarningKind_WARNING_KIND_USER_IDS,
		iapmeshv1.WarningKind_WARNING_KIND_UNFINISHED, iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN,
		iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM_LOGIN, iapmeshv1.WarningKind_WARNING_KIND_UNRECOGNIZED:
		return true
	}
	return len(diag.User.Names(w.Objects)) > 0
}
