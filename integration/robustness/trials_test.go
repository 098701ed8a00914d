package robustness_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func (f *fixture) quarantineNodeTrial() *trial {
	req := &iapmeshv1.QuarantineNodeRequest{Node: f.newNodes(1)[0], Reason: reason}
	return &trial{send: unary(iapmeshv1.NodeServiceClient.QuarantineNode, req),
		observe: f.nodeStates, want: "1 QUARANTINED", finish: f.revokeNodes}
}

func (f *fixture) releaseNodeTrial() *trial {
	id := f.newNodes(1)[0]
	mustCall(f.cluster, iapmeshv1.NodeServiceClient.QuarantineNode,
		&iapmeshv1.QuarantineNodeRequest{Node: id, Reason: reason})

	req := &iapmeshv1.ReleaseNodeRequest{Node: id, Reason: reason}
	return &trial{send: unary(iapmeshv1.NodeServiceClient.ReleaseNode, req),
		observe: f.nodeStates, want: "1 ACTIVE", finish: f.revokeNodes}
}

// removeNodeTrial, like revokeNodeTrial, identifies the node by name, as a person would. The name becomes
// free once the node is gone.
func (f *fixture) removeNodeTrial() *trial {
	f.newNodes(1)
	req := &iapmeshv1.RemoveNodeRequest{Node: f.name + "-0", Reason: reason}
	return &trial{send: unary(iapmeshv1.NodeServiceClient.RemoveNode, req),
		observe: f.nodeStates, want: "1 LEFT", finish: f.revokeNodes}
}

func (f *fixture) revokeNodeTrial() *trial {
	f.newNodes(1)
	req := &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: f.name + "-0",
		Reason: reason}
	return &trial{send: unary(iapmeshv1.RevocationServiceClient.Revoke, req),
		observe: f.nodeStates, want: "1 REVOKED", finish: f.revokeNodes}
}

func (f *fixture) rebindNodeTrial() *trial {
	req := &iapmeshv1.RebindNodeRequest{Node: f.newNodes(1)[0], Key: f.newKey(f.name + "-other").ID(), Reason: reason}
	return &trial{send: unary(iapmeshv1.NodeServiceClient.RebindNode, req),
		observe: f.describeNodes(func(n *iapmeshv1.Node) string { return n.BoundKey }), want: "1 " + req.Key,
		finish: f.revokeNodes}
}

func (f *fixture) grantRoleTrial() *trial {
	req := &iapmeshv1.AddNodeRoleRequest{Node: f.newNodes(1)[0], Role: iapmeshv1.Role_ROLE_AGGREGATOR, Reason: reason}
	return &trial{send: unary(iapmeshv1.NodeRoleServiceClient.AddNodeRole, req),
		observe: f.describeNodes(func(n *iapmeshv1.Node) string { return fmt.Sprint("with ", len(n.Roles), " roles") }),
		want:    "1 with 2 roles", finish: f.revokeNodes}
}

func (f *fixture) acceptLossTrial() *trial {
	lost := &iapmeshv1.LostRange{Node: f.newNodes(1)[0], ToRun: audit.EndOfLog}
	f.revokeNodes()

	req := &iapmeshv1.AcceptLossRequest{Id: fmt.Sprintf("%016x", f.model.now), Reason: reason,
		Ranges: []*iapmeshv1.LostRange{lost}}
	return &trial{send: unary(iapmeshv1.AuditLossServiceClient.AcceptLoss, req), record: state.PrefixAuditLoss + req.Id}
}

func (f *fixture) adminStates() string {
	admins := read(f.cluster, iapmeshv1.AdminServiceClient.ListAdmins, &iapmeshv1.ListAdminsRequest{}).Admins
	return tally(admins, func(a *iapmeshv1.Admin) string {
		return wordIf(a.Name == f.name, wordIf(a.RevokedAt != nil, "revoked ")+"administrator")
	})
}

func (f *fixture) issueAdminTrial() *trial {
	_, csr := f.newCSR()
	req := &iapmeshv1.IssueAdminRequest{Name: f.name, Csr: csr, Role: iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER}
	return &trial{send: unary(iapmeshv1.AdminServiceClient.IssueAdmin, req),
		observe: f.adminStates, want: "1 administrator"}
}

func (f *fixture) renewAdminTrial() *trial {
	key, err := f.mesh.Profile().PrivateKey()
	f.must(err)
	csr, err := keyring.NewCSR(key)
	f.must(err)

	return &trial{send: unary(iapmeshv1.AdminServiceClient.RenewAdmin, &iapmeshv1.RenewAdminRequest{Csr: csr}),
		record: state.AdminPath(keyring.AdminID(key.Public().(ed25519.PublicKey)))}
}

func (f *fixture) revokeAdminTrial() *trial {
	f.newAdmin(f.name, iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER)
	req := &iapmeshv1.RevokeAdminRequest{Admin: f.name, Reason: reason}
	return &trial{send: unary(iapmeshv1.AdminServiceClient.RevokeAdmin, req),
		observe: f.adminStates, want: "1 revoked administrator"}
}

func (f *fixture) subject() string { return "dev/" + f.name }

func (f *fixture) blockRequest() *iapmeshv1.RevokeRequest {
	return &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: f.subject(),
		Block: true, Reason: reason}
}

// blocks describes the blocks of the fixture's user. A block without a revision is marked as uncommitted.
func (f *fixture) blocks() string {
	list := read(f.cluster, iapmeshv1.RevocationServiceClient.ListRevocations, &iapmeshv1.ListRevocationsRequest{})
	return tally(list.Revocations, func(r *iapmeshv1.RevocationStatus) string {
		return wordIf(r.Revocation.Value == f.subject() && r.Revocation.Block, wordIf(r.Revision == nil, "uncommitted ")+"block")
	})
}

func (f *fixture) blockTrial() *trial {
	return &trial{send: unary(iapmeshv1.RevocationServiceClient.Revoke, f.blockRequest()),
		record: state.RevocationPath(keyring.RevokeSubject, f.subject())}
}

func (f *fixture) unblockTrial() *trial {
	mustCall(f.cluster, iapmeshv1.RevocationServiceClient.Revoke, f.blockRequest())
	req := &iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: f.subject()}
	return &trial{send: unary(iapmeshv1.RevocationServiceClient.LiftRevocation, req), observe: f.blocks, want: ""}
}

// denial returns a signed block, or nil after a restore, because SignDenial signs for the first epoch.
func (f *fixture) denial() []byte {
	if f.epoch > 1 {
		return nil
	}
	return f.mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: f.subject(), Block: true, Reason: reason})
}

func (f *fixture) denyTrial() *trial {
	denial := f.denial()
	if denial == nil {
		return nil
	}
	return &trial{send: unary(iapmeshv1.RevocationServiceClient.Deny, &iapmeshv1.DenyRequest{Denial: denial}),
		observe: f.blocks, want: "1 block"}
}

// services returns a request that applies count Service resources, each of which is one record in the
// store.
func (f *fixture) services(count int) *iapmeshv1.ApplyRequest {
	req := &iapmeshv1.ApplyRequest{}
	for i := range count {
		name := fmt.Sprint(f.name, "-", i)
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: "Service", Name: name,
			Spec: fmt.Appendf(nil, `{"kind": "Service", "name": %q}`, name)})
	}
	return req
}

func (f *fixture) countServices() string {
	list := read(f.cluster, iapmeshv1.ConfigServiceClient.GetResources, &iapmeshv1.GetResourcesRequest{Kind: "Service"})
	return tally(list.Resources, func(r *iapmeshv1.Resource) string {
		return wordIf(strings.HasPrefix(r.Name, f.name+"-"), "services")
	})
}

func (f *fixture) applyTrial() *trial {
	const count = store.MaxOps + 1
	return &trial{send: unary(iapmeshv1.ConfigServiceClient.Apply, f.services(count)),
		observe: f.countServices, want: fmt.Sprint(count, " services")}
}

func (f *fixture) deleteResourceTrial() *trial {
	mustCall(f.cluster, iapmeshv1.ConfigServiceClient.Apply, f.services(2))
	req := &iapmeshv1.DeleteResourceRequest{Kind: "Service", Name: f.name + "-0"}
	return &trial{send: unary(iapmeshv1.ConfigServiceClient.DeleteResource, req),
		observe: f.countServices, want: "1 services"}
}

func (f *fixture) setSecretTrial() *trial {
	req := &iapmeshv1.SetSecretRequest{Name: f.name, Value: []byte("value")}
	return &trial{send: unary(iapmeshv1.ConfigServiceClient.SetSecret, req),
		record: state.SecretPath(keyring.GroupProxies, keyring.UserSecret(f.name))}
}

func (f *fixture) deleteSecretTrial() *trial {
	tr := f.setSecretTrial()
	f.asOwner(tr.send)
	tr.send = unary(iapmeshv1.ConfigServiceClient.DeleteSecret, &iapmeshv1.DeleteSecretRequest{Name: f.name})
	return tr
}

func (f *fixture) regionSecret() *iapmeshv1.RegionSecret {
	return &iapmeshv1.RegionSecret{Name: f.name, Region: f.controls[0].Name}
}

func (f *fixture) setRegionSecretTrial() *trial {
	req := &iapmeshv1.SetRegionSecretRequest{Secret: f.regionSecret(), Value: []byte("value")}
	group, err := keyring.RegionGroup(req.Secret.Region, "")
	f.must(err)

	return &trial{send: unary(iapmeshv1.RegionSecretServiceClient.SetRegionSecret, req),
		record: state.SecretPath(group, keyring.UserSecret(f.name))}
}

func (f *fixture) deleteRegionSecretTrial() *trial {
	tr := f.setRegionSecretTrial()
	f.asOwner(tr.send)
	tr.send = unary(iapmeshv1.RegionSecretServiceClient.DeleteRegionSecret,
		&iapmeshv1.DeleteRegionSecretRequest{Secret: f.regionSecret()})
	return tr
}

func (f *fixture) endWritesTrial() *trial {
	return &trial{send: unary(iapmeshv1.ControlServiceClient.EndWrites, &iapmeshv1.EndWritesRequest{}),
		record: state.PathMesh,
		finish: func() {
			mustCall(f.cluster, iapmeshv1.ControlServiceClient.EndWrites, &iapmeshv1.EndWritesRequest{Resume: true})
		}}
}

func (f *fixture) lostCommits() string {
	resp := read(f.cluster, iapmeshv1.HistoryServiceClient.GetLostCommits, &iapmeshv1.GetLostCommitsRequest{})
	return wordIf(resp.Lost != nil, "lost commits")
}

// settleLostCommitsTrial applies only after a lose-commits step that the mesh has noticed.
func (f *fixture) settleLostCommitsTrial() *trial {
	if f.lostCommits() == "" {
		return nil
	}
	return &trial{record: state.PathLostCommits,
		send: unary(iapmeshv1.HistoryServiceClient.SettleLostCommits, &iapmeshv1.SettleLostCommitsRequest{})}
}

// restoration describes the latest restore. Its epoch reveals whether the restore was executed twice.
func (f *fixture) restoration() string {
	r := read(f.cluster, iapmeshv1.SnapshotServiceClient.GetRestoration, &iapmeshv1.GetRestorationRequest{}).
		Status.Restoration
	return describeRestoration(r.GetStatement().GetNewEpoch(), r.GetPhase(), len(r.GetConfirmed()) > 0)
}

func describeRestoration(epoch uint64, phase iapmeshv1.RestorationPhase, accepted bool) string {
	return fmt.Sprint("epoch ", epoch, " in ", phase, wordIf(accepted, ", list accepted"))
}

func (f *fixture) restoreTrial() *trial {
	snapshot := f.mesh.Open(f.backup.snapshot)
	statement, err := backup.Statement(snapshot, f.mesh.Pending(), f.mesh.Now())
	f.must(err)
	signature, err := backup.Sign(f.mesh.Profile(), statement)
	f.must(err)
	restored := describeRestoration(statement.NewEpoch, iapmeshv1.RestorationPhase_RESTORATION_PHASE_AWAITING_CONFIRMATION, false)

	return &trial{
		send: func(ctx context.Context, _ grpc.ClientConnInterface, _ ...grpc.CallOption) error {
			client := f.dial() // backup.Restore looks for the leader by itself
			defer client.Close()
			_, err := backup.Restore(ctx, client,
				backup.Restoring{Snapshot: snapshot, Statement: statement, Signature: signature})
			return err
		},
		observe: f.restoration, want: restored, command: "iapmesh restore snapshot",
		needsLeader: f.dependsOnLeader(),
		finish: func() {
			if f.restoration() == restored {
				f.rewind()
				f.confirm()
				f.readmitControls()
			}
		},
	}
}

// confirmTrial restores a snapshot with more keys than one commit releases, and confirms all but one of them.
func (f *fixture) confirmTrial() *trial {
	const count = store.MaxOps
	var ids []string
	for i := range count {
		ids = append(ids, f.newKey(fmt.Sprint(f.name, "-", i)).ID())
	}

	f.must(f.snapshot(nil))
	if _, err := f.mesh.TryRestore(f.backup.snapshot); err != nil {
		return nil
	}
	f.rewind()

	var list *iapmeshv1.RestorationStatus
	f.eventually("liveness", func() (err error) {
		list, err = f.listToConfirm()
		return err
	})
	req := &iapmeshv1.ConfirmRestorationRequest{ListDigest: list.ListDigest, Unreported: true,
		Except: []string{slices.Max(ids)}}
	open := describeRestoration(list.Revision.Epoch, iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED, true)

	return &trial{
		send:    unary(iapmeshv1.SnapshotServiceClient.ConfirmRestoration, req),
		observe: func() string { return f.restoration() + "; keys: " + f.keyStates() },
		want:    fmt.Sprintf("%s; keys: %d ACTIVE, 1 SUSPENDED", open, count-1),
		finish: func() {
			if f.restoration() == open {
				f.confirmed(&iapmeshv1.Rollout{Revision: f.status().Revision})
			} else { // the list had changed
				f.confirm()
			}
			f.readmitControls()
		},
	}
}
