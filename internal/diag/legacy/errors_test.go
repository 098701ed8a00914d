package legacy_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestErrorDerivesCodeFromMessagesOfOlderRelease(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		status     codes.Code
		text, want string
	}{
		{codes.OK, "", ""},
		{codes.Unavailable, "this node is not the leader and knows of no leader: there is no quorum", "no_leader"},
		{codes.Unavailable, "the mesh was restored, and an administrator must check it: iapmesh get restore", "restore_unconfirmed"},
		{codes.PermissionDenied, "key k: pending: it awaits the approval of another administrator than ana", "key_awaits_approval"},
		{codes.PermissionDenied, "the key requires a token from the node's platform: set join.token", "join_token_required"},
		{codes.PermissionDenied, "node n leads: transfer leadership first (iapmesh transfer leader)", "node_is_leader"},
		{codes.Unauthenticated, "session is revoked", "session_revoked"},
		{codes.Internal, "unknown service iapmesh.v1.FeatureService", "unimplemented"},
		{codes.InvalidArgument, "public_key: it has 0 bytes, must be an Ed25519 public key of 32", "invalid field/public_key"},
		{codes.InvalidArgument, "grants: at least one of control, proxy, aggregator is required", "invalid field/grants"},
		{codes.InvalidArgument, "a request can be approved, refused or withdrawn", "invalid field/state"},
		{codes.NotFound, `there is no route "wiky": did you mean "wiki"?`, "not_found route/wiky"},
		{codes.NotFound, `there is no node "knows of no leader"`, "not_found"},
	} {
		info := fault.InfoOf(legacy.Error(fault.FromStatus(status.Error(tc.status, tc.text))))
		if got := strings.Join(append([]string{info.Code}, info.Objects...), " "); got != tc.want {
			t.Errorf("code and objects for the error %q = %q, want %q", tc.text, got, tc.want)
		}
	}
}
