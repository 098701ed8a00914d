package cli

import (
	"cmp"
	"context"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxUnconfirmed limits the findings that one error shows.
const maxUnconfirmed = 20

// AllowPublic holds the routes that --allow-public names.
type AllowPublic []string

// AddFlag adds --allow-public to a command.
func (a *AllowPublic) AddFlag(cmd *cobra.Command) {
	cmd.Flags().StringSliceVar((*[]string)(a), "allow-public", nil,
		"a `ROUTE` whose protected paths may become public through a removal; may be repeated")
}

// Confirmations returns the values for ApplyRequest.confirm. A route is given as NAME or route/NAME.
func (a *AllowPublic) Confirmations() (values []string) {
	for _, name := range *a {
		if kind, rest, ok := strings.Cut(name, "/"); ok && diag.Resource(kind) == diag.Route {
			name = rest
		}
		values = append(values, diag.Route.Ref(name))
	}
	return values
}

// RefuseUnconfirmed returns an error if a dry run has findings that the request must confirm. The error's
// hint has the flags that confirm them.
func RefuseUnconfirmed(findings finding.List) error {
	missing := confirm.Missing(findings)
	values, kind, hint := confirm.Values(missing), fault.Invalid, "Nothing was applied."

	var flags []string
	if revisions := diag.Revision.Names(values); len(revisions) > 0 {
		kind = fault.Conflict
		hint += " To keep a later change, make it in your files too."
		flags = append(flags, "--allow-revert "+strings.Join(revisions, ","))
	}
	if routes := diag.Route.Names(values); len(routes) > 0 {
		hint += " To keep a path protected, add a deny rule for it to the public route."
		flags = append(flags, "--allow-public "+strings.Join(routes, ","))
	}

	hint += " To make this change on purpose, add " + strings.Join(flags, " ")
	return Hint(confirm.Refusal(kind, missing, maxUnconfirmed), "%s", hint)
}

// ExplainUnconfirmed replaces the leader's refusal of a request that lacks confirmations with the error of
// [RefuseUnconfirmed]. It repeats the request as a dry run, because an error has room for only a few
// findings.
func ExplainUnconfirmed(ctx context.Context, c *Context, req *iapmeshv1.ApplyRequest, refusal error) error {
	req = proto.CloneOf(req)
	req.DryRun = true

	resp, _ := Unary(ctx, c, iapmeshv1.ConfigServiceClient.Apply, req) // on error, return the leader's refusal
	return cmp.Or(RefuseUnconfirmed(resp.GetFindings()), Hint(refusal, "Nothing was applied."))
}
