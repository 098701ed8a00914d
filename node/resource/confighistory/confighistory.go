// Package confighistory is the client side of ConfigHistoryService. It reads changes to the configuration,
// and builds the request that undoes one.
//
// An undo is an ordinary ApplyRequest, so the leader authorizes, checks and records it like any other change.
// Callers preview the request with a dry run and ask for confirmation.
package confighistory

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TerraformSource is the source of the resources that the Terraform provider has written.
const TerraformSource = "terraform"

// Get returns one change, with both versions of its resources. Its signature matches a client method
// expression, for use with profile.Unary.
func Get(
	leader iapmeshv1.ConfigHistoryServiceClient, ctx context.Context,
	req *iapmeshv1.GetConfigChangeRequest, opts ...grpc.CallOption,
) (*iapmeshv1.ConfigChange, error) {
	resp, err := leader.GetConfigChange(ctx, req, opts...)
	return resp.GetChange(), err
}

// Author returns who made a change, such as "ana@example.com (okta/00u1)" or "admin/ana".
func Author(change *iapmeshv1.ConfigChange) string {
	if change.Restore {
		return "a snapshot restore"
	}
	return cmp.Or(change.By, "an unknown administrator")
}

// Reason formats the reason of a change for a message.
func Reason(reason string) string {
	if reason == "" {
		return "no reason given"
	}
	return fmt.Sprintf("reason: %q", reason)
}

// Summary names up to limit resources, as in "update Route/billing, delete Policy/old and 3 more".
func Summary(change *iapmeshv1.ConfigChange, limit int) string {
	if change.Baseline {
		return "baseline of " + phrase.Count(change.ResourceCount, "resource")
	}

	var parts []string
	for _, r := range change.Resources {
		if len(parts) < limit {
			parts = append(parts, r.Action+" "+r.Kind+"/"+r.Name)
		}
	}

	summary := strings.Join(parts, ", ")
	if more := int(change.ResourceCount) - len(parts); more > 0 {
		summary += fmt.Sprintf(" and %d more", more)
	}
	return summary
}

// Diff returns a change's resources in the form that Apply reports them. They have specs only if the change
// came from Get.
func Diff(change *iapmeshv1.ConfigChange) []*iapmeshv1.ResourceChange {
	diff := make([]*iapmeshv1.ResourceChange, len(change.Resources))
	for i, r := range change.Resources {
		diff[i] = &iapmeshv1.ResourceChange{Kind: r.Kind, Name: r.Name, Action: r.Action,
			Before: r.Before.GetSpec(), After: r.After.GetSpec()}
	}
	return diff
}

// Undo is the reverse of a change.
type Undo struct {
	// Request fails with Conflict if any of its resources has been modified since the change.
	Request *iapmeshv1.ApplyRequest
	// Warnings should be shown before confirmation, along with the warnings of the dry run.
	Warnings []string
	Findings finding.List // the source of Warnings
}

// Reverse builds the undo of a change that Get returned. The error is a Conflict, naming the later change, if
// one of the resources has changed since. It is Invalid if the change can never be undone.
func Reverse(change *iapmeshv1.ConfigChange, reason string) (*Undo, error) {
	if err := checkReversible(change); err != nil {
		return nil, fmt.Errorf("cannot undo revision %s: %w", revisionOf(change), err)
	}

	req := &iapmeshv1.ApplyRequest{Base: map[string][]byte{}, Via: ViaUndo,
		Reason: fmt.Sprintf("%s%s: %s", wording.Undo, revisionOf(change), reason)}
	undo := &Undo{Request: req}
	for _, r := range change.Resources {
		req.Base[refOf(r)] = r.HashAfter // an empty hash requires that the resource not exist
		if len(r.HashBefore) == 0 {
			req.Delete = append(req.Delete, refOf(r))
		} else {
			req.Resources = append(req.Resources, r.Before)
		}
		for _, text := range warningsFor(r) {
			undo.Findings = append(undo.Findings, finding.New(diag.FindingNotice, text, finding.Object(refOf(r))))
		}
	}
	undo.Warnings = finding.Texts(undo.Findings)
	return undo, nil
}

func checkReversible(change *iapmeshv1.ConfigChange) error {
	if change.Baseline {
		return fault.New(fault.Invalid, "the history ends there, so the previous configuration is unknown")
	}

	for _, r := range change.Resources {
		later := r.SupersededBy
		switch {
		case r.Before == nil && r.After == nil:
			return fault.New(fault.Internal, "the change was read without the versions of %s", refOf(r))
		case r.Redacted:
			// The history stores a placeholder instead of a private key. An undo would either apply that
			// placeholder, or remove a key that apply would not accept again.
			return fault.New(fault.Invalid, "a version of %s contains a private key, which an undo neither "+
				"restores nor removes: edit the resource and apply it instead", refOf(r))
		case wording.IsUndoOf(later.GetReason(), revisionOf(change).String()):
			return fault.New(fault.Conflict, "it was already undone in revision %s, by %s at %s", revisionOf(later),
				Author(later), phrase.Time(later.At.AsTime()))
		case later != nil:
			return fault.New(fault.Conflict, "%s was changed again in revision %s, by %s at %s: undo that "+
				"change first, or edit the resource and apply it", refOf(r), revisionOf(later), Author(later),
				phrase.Time(later.At.AsTime()))
		}
	}
	return nil
}

func warningsFor(r *iapmeshv1.ChangedResource) (warnings []string) {
	if r.Owner != "" || r.Before.GetSource() == TerraformSource || r.After.GetSource() == TerraformSource {
		warnings = append(warnings, refOf(r)+" is managed by Terraform: make the same change there, or the "+
			"next terraform apply may revert this undo")
	}
	if r.Kind == "Service" && r.After == nil {
		warnings = append(warnings, refOf(r)+" is created again, so any of its keys that are neither revoked "+
			"nor expired will work: review them with iapmesh get keys")
	}
	return warnings
}

func refOf(r *iapmeshv1.ChangedResource) string { return r.Kind + "/" + r.Name }

func revisionOf(change *iapmeshv1.ConfigChange) revision.Revision {
	return revision.Revision{Epoch: change.Revision.GetEpoch(), Index: change.Revision.GetIndex()}
}
