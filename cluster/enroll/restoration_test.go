package enroll_test

import (
	"context"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// Unauthenticated clients at the node's own address must not keep it from reporting its denials, because it
// may be the only node that knows of a revocation.
func TestUnauthenticatedClientsDoNotBlockDenialReports(t *testing.T) {
	t.Parallel()
	s := newMembershipServer(t, true)
	pinned := peer.Pinned{Pin: s.secret.Pin()}
	const calls = 40 // more than the burst limit for unauthenticated clients
	report := func(ctx context.Context, r enroll.Restored, body []byte, sign bool) error {
		req := &iapmeshv1.ReportDenialsRequest{Body: body, Signature: make([]byte, 64)}
		if sign {
			var err error
			req.Signature, err = keyring.SignDenialReport(s.key, r.EKM, body)
			must.Do(t, err)
		}
		_, err := r.Client.ReportDenials(ctx, req)
		return fault.FromStatus(err)
	}

	body, err := proto.Marshal(&iapmeshv1.DenialReport{NodeId: s.id, Epoch: 2, Last: true})
	must.Do(t, err)

	must.Do(t, enroll.AskRestored(timeoutContext(t), pinned, s.addr, func(ctx context.Context, r enroll.Restored) error {
		refused := 0
		// Keep going past calls if the machine was so slow that the rate limit has not applied yet.
		for i := 0; i < calls || refused == 0 && i < 100*calls; i++ {
			if err := report(ctx, r, body, false); fault.Is(err, fault.Unavailable) {
				refused++
			} else if !fault.Is(err, fault.Denied) {
				t.Errorf("unsigned report: got error %v, want Denied or Unavailable", err)
			}
		}
		if refused == 0 {
			t.Error("unsigned reports were never rate limited, want at least one Unavailable")
		}

		for range calls {
			must.Do(t, report(ctx, r, body, true))
		}
		return nil
	}))

	if got := s.denialReports.Load(); got != calls {
		t.Errorf("accepted reports = %d, want %d", got, calls)
	}
}

// reportDenials verifies and counts a denial report from the known node.
func (s *membershipServer) reportDenials(
	_ context.Context, req *iapmeshv1.ReportDenialsRequest, ekm [32]byte,
) (*iapmeshv1.ReportDenialsResponse, error) {
	if err := keyring.VerifyDenialReport(s.find(s.id).PublicKey, ekm, req.Body, req.Signature); err != nil {
		return nil, err
	}
	s.denialReports.Add(1)
	return &iapmeshv1.ReportDenialsResponse{}, nil
}
