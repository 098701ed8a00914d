package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// allowPublicArgument confirms removals that make a protected path public. It is an argument of the provider,
// because a deleted resource has no arguments.
const allowPublicArgument = "allow_public"

// readAllowPublic returns the values for ApplyRequest.confirm. A name that is not known yet confirms nothing.
func readAllowPublic(ctx context.Context, config tfsdk.Config, diags *diag.Diagnostics) (confirmed []string) {
	var list types.List
	diags.Append(config.GetAttribute(ctx, path.Root(allowPublicArgument), &list)...)

	for _, element := range list.Elements() {
		if name, ok := element.(types.String); ok && name.ValueString() != "" {
			confirmed = append(confirmed, meshdiag.Route.Ref(name.ValueString()))
		}
	}
	return confirmed
}

// withConfirmations returns a copy of a request to change the configuration, with the provider's
// confirmations. It returns any other request unchanged.
func (m *mesh) withConfirmations(req proto.Message) proto.Message {
	if len(m.confirmed) == 0 {
		return req
	}

	switch req := proto.Clone(req).(type) {
	case *iapmeshv1.ApplyRequest:
		req.Confirm = m.confirmed
		return req
	case *iapmeshv1.DeleteResourceRequest:
		req.Confirm = m.confirmed
		return req
	}
	return req
}

// explainUnconfirmed replaces the leader's refusal of a request that lacks confirmations with the error of
// refuseUnconfirmed, for which it runs a dry run. It returns any other error unchanged.
func (m *mesh) explainUnconfirmed(ctx context.Context, refused proto.Message, err error) error {
	if !confirm.IsMissing(err) {
		return err
	}

	dryRun := &iapmeshv1.ApplyRequest{DryRun: true, Via: confighistory.ViaTerraform}
	switch req := refused.(type) {
	case *iapmeshv1.ApplyRequest:
		if req.DryRun {
			return err
		}
		dryRun.Resources, dryRun.Delete = req.Resources, req.Delete
	case *iapmeshv1.DeleteResourceRequest:
		dryRun.Delete = []string{req.Kind + "/" + req.Name}
	}

	resp, _ := iapmeshv1.NewConfigServiceClient(m).Apply(ctx, dryRun) // on error, return the leader's refusal
	return cmp.Or(refuseUnconfirmed(confirm.Missing(resp.GetFindings())), err)
}

// refuseUnconfirmed returns an Invalid error that shows the argument which confirms the findings, or nil if
// there are none.
func refuseUnconfirmed(missing finding.List) error {
	if len(missing) == 0 {
		return nil
	}

	var names []string
	for _, name := range meshdiag.Route.Names(confirm.Values(missing)) {
		names = append(names, strconv.Quote(name))
	}
	return fmt.Errorf("%w\n\nTo keep a path protected, first add a deny rule for it to the public route. To "+
		"make it public on purpose, add this to the provider block for one apply:\n\n  %s = [%s]",
		confirm.Refusal(fault.Invalid, missing, maxListed), allowPublicArgument, strings.Join(names, ", "))
}

// sendConfirmed is like send, but also fails if the leader would refuse the apply for lack of a confirmation.
func (p *previewer) sendConfirmed(
	ctx context.Context, req *iapmeshv1.ApplyRequest,
) (*iapmeshv1.ApplyResponse, error) {
	resp, err := p.send(ctx, req)
	return resp, cmp.Or(err, refuseUnconfirmed(confirm.Missing(resp.GetFindings())))
}

// publicRoutesOf returns the names of the routes that would serve the findings' addresses without a sign-in.
func publicRoutesOf(missing finding.List) (names []string) {
	for _, f := range missing {
		if routes := meshdiag.Route.Names(f.Objects); len(routes) > 0 {
			names = append(names, routes[len(routes)-1])
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
