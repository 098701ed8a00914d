package robustness_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// byNode changes the trial so that the fixture's node makes the call instead of the owner.
func (f *fixture) byNode(tr *trial) *trial {
	tr.node, tr.finish = f.node, f.revokeNodes
	return tr
}

func (f *fixture) joinTrial() *trial {
	join := f.newJoin(f.newKey(f.name), 0)
	uses := f.describeKeys(func(k *iapmeshv1.ProvisioningKey) string { return fmt.Sprint("key with ", k.Uses, " uses") })

	return &trial{
		send:    func(ctx context.Context, _ grpc.ClientConnInterface, _ ...grpc.CallOption) error { return join(ctx) },
		observe: func() string { return uses() + "; " + f.nodeStates() },
		want:    "1 key with 1 uses; 1 ENROLLED", finish: f.revokeNodes,
	}
}

func (f *fixture) confirmJoinTrial() *trial {
	f.must(f.newJoin(f.newKey(f.name), 0)(f.t.Context()))
	return f.byNode(&trial{send: meshCall(iapmeshv1.MeshServiceClient.Confirm, &iapmeshv1.ConfirmRequest{}),
		observe: f.nodeStates, want: "1 ACTIVE"})
}

func (f *fixture) leaveTrial() *trial {
	f.newNodes(1)
	directory := seal.Directory{Path: filepath.Join(f.dir, f.node.Name)}

	return &trial{
		send: func(ctx context.Context, _ grpc.ClientConnInterface, _ ...grpc.CallOption) error {
			_, err := membership.Leave(ctx, directory, membership.LeaveOptions{})
			return err
		},
		observe: f.nodeStates, want: "1 LEFT", finish: f.revokeNodes,
	}
}

func (f *fixture) announceSessionKeyTrial() *trial {
	id := f.newNodes(1)[0]
	public, private, err := ed25519.GenerateKey(nil)
	f.must(err)

	req := &iapmeshv1.AnnounceSigningKeyRequest{Kid: keyring.SigningKID(keyring.SigningSession, public),
		PublicKey: public, Proof: ed25519.Sign(private, keyring.AnnouncementMessage(id))}
	countKeys := func() string {
		return fmt.Sprint(len(f.signingKeys(func(k *iapmeshv1.SigningKey) bool { return k.Node == id })), " keys")
	}
	return f.byNode(&trial{send: meshCall(iapmeshv1.MeshServiceClient.AnnounceSigningKey, req),
		observe: countKeys, want: "2 keys"})
}

// dueRotation makes the fixture's node the rotator of a key that is due, and returns the two requests with
// which the node would rotate it.
func (f *fixture) dueRotation() (*iapmeshv1.ProposeSuccessorRequest, *iapmeshv1.CompleteRotationRequest) {
	schedule, _ := f.schedule()
	mustCall(f.cluster, iapmeshv1.RotationServiceClient.ScheduleKey, schedule)
	mustCall(f.cluster, iapmeshv1.RotationServiceClient.RequestKeyRotation,
		&iapmeshv1.RequestKeyRotationRequest{Key: schedule.Key})

	successor := f.mesh.NewSecret()
	return &iapmeshv1.ProposeSuccessorRequest{KeyId: schedule.Key, SuccessorPublicKey: successor.PublicKey()},
		&iapmeshv1.CompleteRotationRequest{KeyId: schedule.Key, SuccessorId: successor.ID()}
}

func (f *fixture) proposeSuccessorTrial() *trial {
	propose, complete := f.dueRotation()
	return f.byNode(&trial{send: meshCall(iapmeshv1.MeshServiceClient.ProposeSuccessor, propose),
		record: state.KeyPath(complete.SuccessorId)})
}

func (f *fixture) completeRotationTrial() *trial {
	propose, complete := f.dueRotation()
	f.asNode(meshCall(iapmeshv1.MeshServiceClient.ProposeSuccessor, propose))

	return f.byNode(&trial{send: meshCall(iapmeshv1.MeshServiceClient.CompleteRotation, complete),
		observe: f.keyStates, want: "2 ACTIVE, 1 RETIRING"}) // including the key with which the node has joined
}

func (f *fixture) commitDenialTrial() *trial {
	denial := f.denial()
	if denial == nil {
		return nil
	}

	f.newNodes(1)
	return f.byNode(&trial{record: state.RevocationPath(keyring.RevokeSubject, f.subject()),
		send: meshCall(iapmeshv1.MeshServiceClient.CommitDenial, &iapmeshv1.CommitDenialRequest{Denial: denial})})
}

func (f *fixture) endSessionTrial() *trial {
	f.newNodes(1)
	return f.byNode(&trial{record: state.RevocationPath(keyring.RevokeSession, f.name),
		send: meshCall(iapmeshv1.MeshServiceClient.EndSession, &iapmeshv1.EndSessionRequest{SessionId: f.name})})
}

// deleteMembershipTrial withdraws an access request that a node has made on behalf of ana, as a proxy does
// when she submits the form.
func (f *fixture) deleteMembershipTrial() *trial {
	if !f.model.labelled("account:ana")[0].valid() || slices.Contains(f.disabled, "ana") {
		return nil
	}
	proxy := f.proxyBeside(f.leader())
	if !proxy.reachable() {
		return nil
	}

	b, address := f.newBrowser(false), proxy.URL(nodetest.EchoHost, openPath)
	f.eventually("liveness", func() error {
		_, err := f.authenticate(f.t.Context(), b, address, "ana")
		return err
	})
	cookie, _ := b.Cookie(address, session.CookieName)

	f.mesh.ApplyWithoutWaiting(fmt.Sprintf(
		"{kind: TemporaryGroup, name: %s, requesters: [dev/engineering], approvers: [dev/finance], max: 1h}", f.name))
	f.newNodes(1)
	f.asNode(unaryOf(iapmeshv1.NewAccessRequestServiceClient, iapmeshv1.AccessRequestServiceClient.AskForAccess,
		&iapmeshv1.AskForAccessRequest{Token: cookie.Value, Group: f.name, Reason: reason, Duration: durationpb.New(time.Hour)}))
	id := read(f.cluster, iapmeshv1.MembershipServiceClient.ListMemberships, &iapmeshv1.ListMembershipsRequest{}).
		Requests[0].Id

	return &trial{record: state.PrefixAccessRequest + id, finish: f.revokeNodes,
		send: unary(iapmeshv1.MembershipServiceClient.DeleteMembership,
			&iapmeshv1.DeleteMembershipRequest{Id: id, Reason: reason})}
}
