package control_test

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestEveryAdminRPCHasRole(t *testing.T) {
	t.Parallel()
	s := grpc.NewServer()
	newFixture(t).Register(s, control.Local{})
	iapmeshv1.RegisterAuditServiceServer(s, iapmeshv1.UnimplementedAuditServiceServer{}) // on aggregators
	iapmeshv1.RegisterUsageServiceServer(s, iapmeshv1.UnimplementedUsageServiceServer{})

	for service, info := range s.GetServiceInfo() {
		for _, method := range info.Methods {
			if name := "/" + service + "/" + method.Name; control.RoleOf(name) == "" {
				t.Errorf("%s has no role in rpctable, so only owners can call it; assign a role", name)
			}
		}
	}
}

func TestRPCRequiresSufficientRole(t *testing.T) {
	t.Parallel()
	w := start(t)
	revoke := func(target iapmeshv1.RevokeTarget) any { return &iapmeshv1.RevokeRequest{Target: target} }
	for name, tc := range map[string]struct {
		method string
		req    any
		least  keyring.AdminRole
	}{
		"read the status": {iapmeshv1.ClusterService_GetStatus_FullMethodName, &iapmeshv1.GetStatusRequest{}, keyring.Viewer},
		"end a session": {iapmeshv1.RevocationService_Revoke_FullMethodName,
			revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION), keyring.Operator},
		"block a user": {iapmeshv1.RevocationService_Revoke_FullMethodName,
			revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER), keyring.Operator},
		"revoke a node": {iapmeshv1.RevocationService_Revoke_FullMethodName,
			revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE), keyring.Owner},
		"revoke a signing key": {iapmeshv1.RevocationService_Revoke_FullMethodName,
			revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY), keyring.Owner},
		"quarantine a node": {iapmeshv1.NodeService_QuarantineNode_FullMethodName, &iapmeshv1.QuarantineNodeRequest{},
			keyring.Operator},
		"choose a successor": {iapmeshv1.KeyService_RotateKey_FullMethodName, &iapmeshv1.RotateKeyRequest{}, keyring.Owner},
		"ask for a successor": {iapmeshv1.RotationService_RequestKeyRotation_FullMethodName,
			&iapmeshv1.RequestKeyRotationRequest{}, keyring.Operator},
		"apply":                  {iapmeshv1.ConfigService_Apply_FullMethodName, &iapmeshv1.ApplyRequest{}, keyring.Owner},
		"see what apply changes": {iapmeshv1.ConfigService_Apply_FullMethodName, &iapmeshv1.ApplyRequest{DryRun: true}, keyring.Viewer},
		"make an administrator":  {iapmeshv1.AdminService_IssueAdmin_FullMethodName, &iapmeshv1.IssueAdminRequest{}, keyring.Owner},
		"accept a loss":          {iapmeshv1.AuditLossService_AcceptLoss_FullMethodName, nil, keyring.Owner},
		"read a recording":       {iapmeshv1.RecordingService_ReadRecording_FullMethodName, nil, keyring.Owner},
		"a call without a row":   {"/iapmesh.v1.NewService/DoIt", nil, keyring.Owner},
	} {
		for _, role := range append(keyring.AdminRoles(), "", "admin") {
			check := &control.Administrators{Controller: w.Controller,
				Caller: func(context.Context) (control.Administrator, error) {
					return control.Administrator{Name: "admin/bob", Role: role}, nil
				}}

			handlerCaller := ""
			_, err := check.Unary(t.Context(), tc.req, &grpc.UnaryServerInfo{FullMethod: tc.method},
				func(ctx context.Context, _ any) (any, error) { handlerCaller = txn.Caller(ctx); return nil, nil })

			if role.Includes(tc.least) {
				if err != nil || handlerCaller != "admin/bob" {
					t.Errorf("%s as %s: got error %v, want the handler to run as admin/bob", name, role, err)
				}
				continue
			}
			wantKind(t, name+" as "+string(role), err, fault.Denied, "requires the role "+string(tc.least))
			if handlerCaller != "" {
				t.Errorf("%s as %s: the handler ran, want the call rejected", name, role)
			}
		}
	}
}

func TestOnlyOwnersReleaseSensitiveNodesOrResumeControlKeys(t *testing.T) {
	t.Parallel()
	w := start(t)
	as := func(role keyring.AdminRole) context.Context {
		return txn.WithRole(txn.WithCaller(t.Context(), "admin/ana"), role)
	}
	owner, operator := as(keyring.Owner), as(keyring.Operator)
	release := func(ctx context.Context, j *joiner) error {
		return errOf2(w.Provision.ReleaseNode(ctx, &iapmeshv1.ReleaseNodeRequest{Node: j.id(), Reason: "examined"}))
	}

	controlKey := w.issue(func(r *iapmeshv1.IssueKeyRequest) { grantsControl(r); r.Name = "ctl" })
	stolen := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "stolen" })
	plain := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "plain" })
	thief, proxy := w.joined(stolen, "thief", "eu-west"), w.joined(plain, "px", "eu-west")
	for _, j := range []*joiner{thief, proxy} {
		must.Do(t, errOf2(w.Provision.QuarantineNode(owner, &iapmeshv1.QuarantineNodeRequest{Node: j.id(), Reason: "odd"})))
	}
	w.revokeKey(stolen.ID(), iapmeshv1.Cascade_CASCADE_QUARANTINE)
	w.settled()

	const needsOwner = "requires the role owner"
	wantKind(t, "a control node", release(operator, w.firstNode), fault.Denied, needsOwner)
	wantKind(t, "a node of a revoked key", release(operator, thief), fault.Denied, needsOwner)
	must.Do(t, release(operator, proxy))

	w.suspend(controlKey.ID())
	w.suspend(plain.ID())
	wantKind(t, "a key that grants control", errOf3(w.Provision.ResumeKey(operator, "admin/ana", controlKey.ID())),
		fault.Denied, needsOwner)
	must.Do(t, errOf3(w.Provision.ResumeKey(owner, "admin/ana", controlKey.ID())))
	must.Do(t, errOf3(w.Provision.ResumeKey(operator, "admin/ana", plain.ID())))
}
