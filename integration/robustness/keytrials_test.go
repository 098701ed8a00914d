package robustness_test

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// manyKeys and manyNodes are too many for a revocation or a suspension to handle in one commit.
const manyKeys, manyNodes = 22, 22

func (f *fixture) issueKeyTrial() *trial {
	return &trial{
		send:    unary(iapmeshv1.KeyServiceClient.IssueKey, f.keyRequest(f.name, f.mesh.NewSecret())),
		observe: f.keyStates, want: "1 ACTIVE",
	}
}

func (f *fixture) rotation(successor keyring.ProvisioningSecret) *iapmeshv1.RotateKeyRequest {
	return &iapmeshv1.RotateKeyRequest{Key: f.name, SuccessorPublicKey: successor.PublicKey(),
		Grace: durationpb.New(grace)}
}

func (f *fixture) rotateKeyTrial() *trial {
	f.newKey(f.name)
	successor := f.mesh.NewSecret()

	return &trial{
		send: unary(iapmeshv1.KeyServiceClient.RotateKey, f.rotation(successor)),
		observe: f.describeKeys(func(k *iapmeshv1.ProvisioningKey) string {
			return wordIf(k.Id == successor.ID(), "new ") + short(k.State)
		}),
		want: "1 RETIRING, 1 new ACTIVE",
	}
}

func (f *fixture) approveKeyTrial() *trial {
	issuer, _ := f.newAdmin(f.name, iapmeshv1.AdminRole_ADMIN_ROLE_OWNER)
	issuer.ControlNodes = []string{f.leader().API()}
	client, err := issuer.Dial()
	f.must(err)
	defer client.Close()
	client.Patience = f.patience

	req := f.keyRequest(f.name, f.mesh.NewSecret())
	req.NeedsApproval = true
	_, err = profile.Unary(f.t.Context(), client, iapmeshv1.KeyServiceClient.IssueKey, req)
	f.must(err)

	return &trial{
		send:    unary(iapmeshv1.KeyServiceClient.ApproveKey, &iapmeshv1.ApproveKeyRequest{Key: f.name}),
		observe: f.keyStates, want: "1 ACTIVE",
	}
}

// schedule returns a request that schedules a new key's rotation, and the key's path in the store. The
// rotator that it names never runs, so only the administrator's calls change the key.
func (f *fixture) schedule() (*iapmeshv1.ScheduleKeyRequest, string) {
	rotator, key := f.newNodes(1)[0], f.newKey(f.name+"-scheduled").ID()
	return &iapmeshv1.ScheduleKeyRequest{Key: key, RotateEvery: durationpb.New(6 * grace),
		RotateGrace: durationpb.New(grace), Rotator: rotator}, state.KeyPath(key)
}

func (f *fixture) scheduleKeyTrial() *trial {
	req, record := f.schedule()
	return &trial{send: unary(iapmeshv1.RotationServiceClient.ScheduleKey, req), record: record,
		finish: f.revokeNodes}
}

func (f *fixture) requestRotationTrial() *trial {
	req, record := f.schedule()
	mustCall(f.cluster, iapmeshv1.RotationServiceClient.ScheduleKey, req)

	return &trial{record: record, finish: f.revokeNodes,
		send: unary(iapmeshv1.RotationServiceClient.RequestKeyRotation,
			&iapmeshv1.RequestKeyRotationRequest{Key: req.Key})}
}

// newChain issues a key and rotates it until manyKeys keys share its name.
func (f *fixture) newChain() {
	f.newKey(f.name)
	for range manyKeys - 1 {
		mustCall(f.cluster, iapmeshv1.KeyServiceClient.RotateKey, f.rotation(f.mesh.NewSecret()))
	}
}

func (f *fixture) suspendKeysTrial() *trial {
	f.newChain()
	return &trial{
		send:    unary(iapmeshv1.KeyServiceClient.SuspendKey, &iapmeshv1.SuspendKeyRequest{Key: f.name, Reason: reason}),
		observe: f.keyStates, want: fmt.Sprint(manyKeys, " SUSPENDED"),
	}
}

func (f *fixture) resumeKeysTrial() *trial {
	f.newChain()
	resumed := f.keyStates()
	mustCall(f.cluster, iapmeshv1.KeyServiceClient.SuspendKey, &iapmeshv1.SuspendKeyRequest{Key: f.name, Reason: reason})

	return &trial{
		send:    unary(iapmeshv1.KeyServiceClient.ResumeKey, &iapmeshv1.ResumeKeyRequest{Key: f.name}),
		observe: f.keyStates, want: resumed, command: "iapmesh suspend key " + f.name + " --undo",
	}
}

func (f *fixture) revokeKeysTrial() *trial {
	f.newChain()
	return &trial{
		send:    unary(iapmeshv1.KeyServiceClient.RevokeKey, &iapmeshv1.RevokeKeyRequest{Key: f.name, Reason: reason}),
		observe: f.keyStates, want: fmt.Sprint(manyKeys, " REVOKED"),
	}
}

func (f *fixture) cascadeKillTrial() *trial {
	return f.cascadeTrial(iapmeshv1.Cascade_CASCADE_KILL, "REVOKED")
}

func (f *fixture) cascadeQuarantineTrial() *trial {
	return f.cascadeTrial(iapmeshv1.Cascade_CASCADE_QUARANTINE, "QUARANTINED")
}

func (f *fixture) cascadeTrial(cascade iapmeshv1.Cascade, nodeState string) *trial {
	f.newNodes(manyNodes)
	return &trial{
		send: unary(iapmeshv1.KeyServiceClient.RevokeKey,
			&iapmeshv1.RevokeKeyRequest{Key: f.name, Cascade: cascade, Reason: reason}),
		observe: func() string { return "key: " + f.keyStates() + "; nodes: " + f.nodeStates() },
		want:    fmt.Sprintf("key: 1 REVOKED; nodes: %d %s", manyNodes, nodeState),
		finish:  f.revokeNodes,
	}
}

func (f *fixture) rotateCATrial() *trial {
	list := func() []*iapmeshv1.AuthorityStatus {
		return read(f.cluster, iapmeshv1.InternalKeyServiceClient.ListAuthorities,
			&iapmeshv1.ListAuthoritiesRequest{}).Authorities
	}

	old := map[string]bool{}
	for _, a := range list() {
		old[a.Authority.Serial] = true
	}

	return &trial{
		send: unary(iapmeshv1.InternalKeyServiceClient.RotateAuthority, &iapmeshv1.RotateAuthorityRequest{}),
		observe: func() string {
			return tally(list(), func(a *iapmeshv1.AuthorityStatus) string { return wordIf(!old[a.Authority.Serial], "new") })
		},
		want: "1 new", finish: f.awaitNewCA,
	}
}

func (f *fixture) rotateGossipKeyTrial() *trial {
	// Revoking a node starts a gossip key rotation, and a second rotation is refused until the first has
	// finished.
	if f.allReachable() {
		f.eventually("liveness", func() error {
			if phase := f.mesh.GossipRing().Phase; phase != iapmeshv1.GossipRingPhase_GOSSIP_RING_PHASE_STEADY {
				return fmt.Errorf("the gossip key is in phase %s", phase)
			}
			return nil
		})
	}

	return &trial{record: state.PathGossipRing,
		send: unary(iapmeshv1.InternalKeyServiceClient.RotateGossipKey, &iapmeshv1.RotateGossipKeyRequest{})}
}

func (f *fixture) rotateGroupTrial() *trial {
	return &trial{record: state.RecipientGroupPath(keyring.GroupProxies),
		send: unary(iapmeshv1.InternalKeyServiceClient.RotateRecipientGroup,
			&iapmeshv1.RotateRecipientGroupRequest{Name: keyring.GroupProxies})}
}

func (f *fixture) signingKeys(keep func(*iapmeshv1.SigningKey) bool) (keys []*iapmeshv1.SigningKey) {
	for _, k := range read(f.cluster, iapmeshv1.KeyServiceClient.ListSigningKeys, &iapmeshv1.ListSigningKeysRequest{}).Keys {
		if keep(k.Key) {
			keys = append(keys, k.Key)
		}
	}
	return keys
}

func (f *fixture) rotateSessionKeysTrial() *trial {
	const count = txn.FullBatch + 1
	f.newNodes(count)

	observe := func() string {
		keys := f.signingKeys(func(k *iapmeshv1.SigningKey) bool { return k.Region == f.name && k.Node != "" })
		return tally(keys, func(k *iapmeshv1.SigningKey) string { return short(k.State) + wordIf(k.RotateRequested, " due") })
	}

	f.eventually("liveness", func() error {
		if got := observe(); got != fmt.Sprint(count, " ACTIVE") {
			return fmt.Errorf("the session keys of new nodes are %s", got)
		}
		return nil
	})

	return &trial{
		send: unary(iapmeshv1.KeyServiceClient.RotateSigningKeys, &iapmeshv1.RotateSigningKeysRequest{
			Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION, Region: f.name}),
		observe: observe, want: fmt.Sprint(count, " ACTIVE due"),
		finish: f.revokeNodes,
	}
}

func (f *fixture) replaceSSHCAsTrial() *trial {
	f.newNodes(1) // so that there are at least two regions
	f.mesh.ApplyWithoutWaiting(fmt.Sprintf(`{kind: Route, name: %s, hosts: [%[1]s.localhost], identity_providers: [dev],
  ssh: {accounts: [deploy]}, upstreams: [{url: "ssh://%s",
  host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}]}`,
		f.name, f.unusedAddress))
	old := read(f.cluster, iapmeshv1.SSHServiceClient.GetSSHCA, &iapmeshv1.GetSSHCARequest{Route: f.name}).Keys

	isSSH := func(k *iapmeshv1.SigningKey) bool { return k.Kind == iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SSH }
	earlier := f.signingKeys(isSSH)
	describe := func(k *iapmeshv1.SigningKey) string {
		same := func(o *iapmeshv1.SigningKey) bool { return o.Kid == k.Kid }
		sameRegion := func(o *iapmeshv1.SigningKey) bool { return o.Region == k.Region }
		if slices.ContainsFunc(old, same) {
			return "old " + short(k.State)
		}
		return wordIf(!slices.ContainsFunc(earlier, same) && slices.ContainsFunc(old, sameRegion), "new "+short(k.State))
	}

	return &trial{
		send:    unary(iapmeshv1.SSHServiceClient.RotateSSHCA, &iapmeshv1.RotateSSHCARequest{Force: true}),
		observe: func() string { return tally(f.signingKeys(isSSH), describe) },
		want:    fmt.Sprintf("%d new ACTIVE, %[1]d old REVOKED", len(old)),
		finish: func() {
			mustCall(f.cluster, iapmeshv1.ConfigServiceClient.DeleteResource,
				&iapmeshv1.DeleteResourceRequest{Kind: "Route", Name: f.name})
			f.revokeNodes()
		},
	}
}
