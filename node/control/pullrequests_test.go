package control_test

import (
	"context"
	"path"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestPullRequestJobCanCallOnlyRPCsWithoutUsers(t *testing.T) {
	t.Parallel()
	// Before you add an RPC, check that its response has no users, sessions or audit records.
	allowed := strings.Fields(`GetStatus WatchStatus ListMembers WatchRollout ListKeys GetKey ListSigningKeys
		ListAuthorities ListRecipientGroups GetGossipRing GetSSHCA GetResources Apply DeleteResource
		ListConfigChanges GetConfigChange ListAdmins ListNodes GetNode GetLineage PreviewNodeRevocation`)
	admins := control.Administrators{Controller: start(t).Controller,
		Caller: func(context.Context) (control.Administrator, error) {
			return control.Administrator{Name: "service/plan", Role: keyring.Viewer, SessionID: "s",
				Job: adminsession.Job{Unreviewed: true}}, nil
		}}

	for method := range rpctable.All() {
		served := false
		// A dry run lowers the role that any RPC needs to viewer.
		req := &v1.ApplyRequest{DryRun: true}
		_, err := admins.Unary(t.Context(), req, &grpc.UnaryServerInfo{FullMethod: method},
			func(ctx context.Context, _ any) (any, error) {
				served = true
				if txn.SeesUsers(ctx) {
					t.Errorf("%s: the handler may show users, want them hidden", method)
				}
				return new(v1.ApplyResponse), nil
			})

		want := slices.Contains(allowed, path.Base(method))
		if served != want || fault.Is(err, fault.Denied) == want {
			t.Errorf("%s: served = %t with error %v, want served = %t", method, served, err, want)
		}
	}
}
