package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// configResult is the combined result of all attempts to apply a configChange.
type configResult struct {
	request  *configRequest
	response *iapmeshv1.ApplyResponse // nil if there was nothing to do
	// uncertain is set once an Apply has failed with an unknown outcome, so the change may have been committed.
	uncertain bool
}

// commit applies the change atomically, unless another writer has modified its resources since the plan.
func (c configChange) commit(ctx context.Context, m *mesh) (out configResult, err error) {
	err = m.change(ctx, func() error {
		defer m.run.lock(resource.Ref{})()
		return c.attempt(ctx, m, &out)
	})
	return out, err
}

// attempt applies the change, rereading the configuration and retrying after a conflict or a lost response.
// If the change was committed in the meantime, the next request is empty.
func (c configChange) attempt(ctx context.Context, m *mesh, out *configResult) (err error) {
	var last *iapmeshv1.ApplyRequest
	for range maxConflicts {
		now, fetchErr := m.fetch(ctx, resource.Ref{})
		if fetchErr != nil {
			return errors.Join(err, fetchErr)
		}
		r, requestErr := c.request(ctx, m, now)
		if requestErr != nil {
			return requestErr
		}

		if out.request == nil || !out.uncertain {
			out.request = r
		}
		if r.isEmpty() {
			return nil
		}
		if proto.Equal(r.ApplyRequest, last) {
			break
		}
		last = r.ApplyRequest

		out.response, err = iapmeshv1.NewConfigServiceClient(m).Apply(ctx, r.ApplyRequest)
		switch {
		case fault.Is(err, fault.Conflict):
		case err == nil, isRefusal(err), fault.Is(err, fault.Denied), fault.Is(err, fault.Unauthenticated):
			return err
		default:
			out.uncertain = true
		}
	}
	return err
}

// warnOfResult reports ownership changes and the leader's warnings, except for warnings that the plan already
// showed or that predate the change.
func (c configChange) warnOfResult(p *previewer, out configResult, diags *diag.Diagnostics) {
	// Find the deletions that the leader skipped because the owner changed at the last moment.
	deleted := map[string]bool{}
	for _, ch := range out.response.GetChanges() {
		deleted[ch.Kind+"/"+ch.Name] = ch.Action == "delete"
	}
	for _, ref := range out.request.deleted {
		if out.response != nil && !out.uncertain && !deleted[ref.String()] {
			put(&out.request.released, ref, "")
		}
	}

	for _, w := range out.request.handovers() {
		c.warn(p, w.summary, w.texts, diags)
	}
	c.warn(p, "The mesh reported warnings after the change", without(out.response.GetWarnings(), p.known),
		diags)
}

// warn adds a warning with the messages that this run has not shown yet. The summary includes the config's
// name, because Terraform shows only the first of several warnings with the same summary.
func (c configChange) warn(p *previewer, summary string, texts []string, diags *diag.Diagnostics) {
	if texts = p.report.unseen(texts); len(texts) > 0 {
		diags.AddWarning(fmt.Sprintf("%s (%s)", summary, cmp.Or(c.name, c.prior.name)), strings.Join(texts, "\n\n"))
	}
}
