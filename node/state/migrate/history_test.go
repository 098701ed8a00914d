package migrate_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// checkHistory checks that the configuration changes made by the sample's release are listed, match their
// audit records, and can be undone.
func (m *mesh) checkHistory(control []string) {
	t, ctx := m.t, m.t.Context()
	t.Helper()
	leader := rpc.Conn(func(_ context.Context, f rpc.Func) error {
		m.ask("the history", f, control...)
		return nil
	})
	history := iapmeshv1.NewConfigHistoryServiceClient(leader)

	page := must.Get(history.ListConfigChanges(ctx, &iapmeshv1.ListConfigChangesRequest{}))
	want := min(m.format, 2) // each sample has two applies, but 0.1 kept only the current configuration
	if m.format >= 5 {
		want += 2 // one with an owner, and one from an export
	}
	if m.format >= 6 {
		want++ // by an editor
	}
	partial := m.format < 5 // since 0.5, the history reaches back to the empty mesh
	if len(page.Changes) != want || page.Changes[want-1].Baseline != partial || (page.EndsAt != nil) != partial {
		t.Fatalf("history = %v, want %v changes, with a baseline and an end only before format 5", page, want)
	}
	m.checkAuditRecordsOf(page.Changes)

	latest := must.Get(confighistory.Get(history, ctx,
		&iapmeshv1.GetConfigChangeRequest{Revision: page.Changes[0].Revision}))
	if latest.Baseline {
		return
	}

	undo := must.Get(confighistory.Reverse(latest, "a test"))
	undo.Request.DryRun = true
	resp := must.Get(iapmeshv1.NewConfigServiceClient(leader).Apply(ctx, undo.Request))
	if !bytes.Equal(resp.ManifestDigest, latest.DigestBefore) {
		t.Errorf("the undo results in digest %x, want %x", resp.ManifestDigest, latest.DigestBefore)
	}
	if m.format >= 5 {
		m.checkExportAndOwner(iapmeshv1.NewConfigServiceClient(leader), latest)
	}
}

func (m *mesh) checkAuditRecordsOf(changes []*iapmeshv1.ConfigChange) {
	m.t.Helper()
	missing := slices.Clone(changes)

	m.ask("the audit log", func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
		stream, err := iapmeshv1.NewAuditServiceClient(conn).Query(ctx, &iapmeshv1.QueryRequest{})
		if err != nil {
			return fmt.Errorf("query: %w", err)
		}

		return rpc.Receive(stream, func(resp *iapmeshv1.QueryResponse) error {
			r := must.Get(audit.Decode(resp.Record))
			missing = slices.DeleteFunc(missing, func(change *iapmeshv1.ConfigChange) bool {
				// Records have a revision since 0.4. The migration from 0.1 changes the digest.
				return r.Detail["action"] == "apply" && r.Actor.Subject == change.By &&
					(m.format < 4 || r.Detail["revision"] == state.RevisionOf(change.Revision).String()) &&
					(m.format < 2 || r.Detail["manifest"] == hex.EncodeToString(change.DigestAfter))
			})
			return nil
		})
	}, "c1")
	if len(missing) > 0 {
		m.t.Errorf("changes without a matching audit record = %v, want none", missing)
	}
}
