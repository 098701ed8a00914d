package control_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestPreviousOwnerCannotDeleteAdoptedResource(t *testing.T) {
	t.Parallel()
	w := start(t)
	applyAs := func(owner string, req *iapmeshv1.ApplyRequest) *control.Applied {
		req.Owners = map[string]string{"Zone/a": owner}
		return must.Get(w.Apply(t.Context(), "admin/ana", req))
	}
	deleteAs := func(owner string) []*iapmeshv1.ResourceChange {
		return applyAs(owner, &iapmeshv1.ApplyRequest{Delete: []string{"Zone/a"}}).Changes
	}

	created := applyAs("first", apply(t, zones("a", "b")))
	adopted := applyAs("second", apply(t, zones("a")))
	wantActions(t, "adopt", adopted.Changes, "unchanged Zone/a")
	if adopted.Digest != created.Digest {
		t.Error("adopting a resource changed the configuration digest, want it unchanged")
	}
	if rs := w.auditLog.with(audit.KindAdmin, "changes", "adopt Zone/a"); len(rs) != 1 {
		t.Errorf("audit records of the adoption = %+v, want one", rs)
	}

	// An edit that names no owner keeps the owner.
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/bob", apply(t, zones("a")+"parents: [b]\n"))))
	wantActions(t, "delete as the earlier owner", deleteAs("first"))
	wantActions(t, "delete from a state without an owner", deleteAs(""))
	wantActions(t, "delete as the owner", deleteAs("second"), "delete Zone/a")

	w.applyConfirmed("admin/bob", apply(t, zones("a")))
	wantActions(t, "delete what has no owner", deleteAs("first"), "delete Zone/a")

	applyAs("third", apply(t, zones("a")))
	byHand := must.Get(w.Delete(t.Context(), "admin/bob", resource.Ref{Kind: "Zone", Name: "a"}))
	wantActions(t, "delete without naming an owner", byHand.Changes, "delete Zone/a")
}
