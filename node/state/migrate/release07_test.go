package migrate_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// checkRetry repeats a deletion that the sample's leader committed. Without its receipt, the call would fail,
// because the secret no longer exists.
func (m *mesh) checkRetry(control []string) {
	m.t.Helper()
	m.ask("retry a deletion", func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		ctx = metadata.AppendToOutgoingContext(ctx, rpc.RequestIDHeader, "the-request-of-the-sample")
		_, err := iapmeshv1.NewConfigServiceClient(conn).DeleteSecret(ctx,
			&iapmeshv1.DeleteSecretRequest{Name: "obsolete"}, o...)
		return err
	}, control...)
}

// checkSignedRevocationIsCommitted checks that the block that only p1 held reaches the leader, along with the
// administrator's source address.
func (m *mesh) checkSignedRevocationIsCommitted() {
	m.t.Helper()
	m.ask("the block of pat", func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
		stream, err := iapmeshv1.NewAuditServiceClient(conn).Query(ctx,
			&iapmeshv1.QueryRequest{User: "idp/pat", SourceAddress: "127.0.0.1"})
		if err != nil {
			return fmt.Errorf("query: %w", err)
		}

		missing := errors.New("the audit log has no revocation from the administrator's address")
		err = rpc.Receive(stream, func(resp *iapmeshv1.QueryResponse) error {
			if len(resp.Record) > 0 && must.Get(audit.Decode(resp.Record)).Detail["action"] == "revoke.user" {
				missing = nil
			}
			return nil
		})
		return errors.Join(err, missing)
	}, "c1")
}

// checkSnapshotTime checks that the leader still knows when the sample's snapshot was saved.
func (m *mesh) checkSnapshotTime(control []string) {
	m.t.Helper()
	waittest.NoError(m.t, "a control node exports the time of the last snapshot", func() error {
		for _, name := range control {
			resp, err := http.Get("http://" + m.configs[name].Listen.Ops + "/metrics")
			if err != nil {
				return err
			}
			metrics := string(must.Get(io.ReadAll(resp.Body)))
			resp.Body.Close()

			if _, rest, ok := strings.Cut(metrics, "\niapmesh_last_snapshot_timestamp_seconds "); ok {
				value, _, _ := strings.Cut(rest, "\n")
				saved := time.Unix(int64(must.Get(strconv.ParseFloat(value, 64))), 0)
				if saved.After(m.Time) || m.Time.Sub(saved) > time.Hour {
					return fmt.Errorf("it is %v, want shortly before %v", saved, m.Time)
				}
				return nil
			}
		}
		return errors.New("no control node exports it")
	})
}
