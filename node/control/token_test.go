package control_test

import (
	"bytes"
	"crypto/ed25519"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const usedToken = "the token has admitted another node"

// tokenMesh is a mesh with the provisioning key "pods", which requires a token from a workload platform.
type tokenMesh struct {
	*churn
	platform *platformtest.Platform
}

func demandToken(p *platformtest.Platform) func(*iapmeshv1.IssueKeyRequest) {
	return func(r *iapmeshv1.IssueKeyRequest) {
		r.Name, r.Ttl, r.PublicKey, r.TokenPublicKey = "pods", durationpb.New(keyring.MaxKeyTTL), nil, r.PublicKey
		r.TokenRule = &iapmeshv1.TokenRule{Issuer: p.URL, Ca: p.CA, Audience: "is ignored",
			Claims: []*iapmeshv1.TokenClaim{{Name: "sub", Values: []string{platformtest.Subject}}}}
	}
}

func startPods(t *testing.T, adjust func(*iapmeshv1.IssueKeyRequest)) *tokenMesh {
	t.Helper()
	p := &tokenMesh{startChurn(t), platformtest.Start(t)}
	p.secret = p.issue(func(r *iapmeshv1.IssueKeyRequest) {
		demandToken(p.platform)(r)
		if adjust != nil {
			adjust(r)
		}
	})
	return p
}

func (p *tokenMesh) token() string {
	return p.platform.Pod("iapmesh:join:pods@mesh.test", p.clock.now(), nil)
}

func (p *tokenMesh) pod(token string) *joiner {
	p.count++
	j := newJoiner(p.t, p.secret, fmt.Sprint("pod-", p.count), "eu-west")
	j.body.Features, j.body.Token = feature.All().Names(), token
	return j
}

func (p *tokenMesh) join(j *joiner) error {
	return errOf2(p.Provision.Join(p.t.Context(), j.attempt()))
}

func (p *tokenMesh) rotate() {
	next, err := keyring.GenerateKey(p.pin, nil)
	must.Do(p.t, err)
	_, _, _, err = p.Provision.RotateKey(p.t.Context(), "admin/ana", &iapmeshv1.RotateKeyRequest{Key: p.secret.ID(),
		SuccessorPublicKey: next.PublicKey(), Grace: durationpb.New(time.Hour)})
	must.Do(p.t, err)
	p.secret = next
}

// recordsOfKey returns the details of the key's join audit records that have the given decision.
func (p *tokenMesh) recordsOfKey(decision string) (details []map[string]string) {
	p.auditLog.mu.Lock()
	defer p.auditLog.mu.Unlock()
	for _, r := range p.auditLog.records {
		if r.Actor.Subject == "key/"+p.secret.ID() && r.Detail["decision"] == decision {
			details = append(details, r.Detail)
		}
	}
	return details
}

func TestInvalidJoinTokenWritesNothingAndDoesNotLeakKeyState(t *testing.T) {
	t.Parallel()
	p := startPods(t, func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) })
	real := p.pod(p.token())

	tryAll := func() (answers []string) {
		before := p.written(state.KeyPath(p.secret.ID()))
		for _, token := range []string{"", "a.b.c", p.platform.Pod("vault", p.clock.now(), nil),
			p.platform.Pod("iapmesh:join:pods@mesh.test", p.clock.now(), platformtest.Claims{"sub": "other"})} {
			broken, resumed := p.pod(token), *real
			broken.body.Csr = nil
			resumed.body = proto.CloneOf(real.body)
			resumed.body.Token = token
			for _, j := range []*joiner{p.pod(token), broken, &resumed} {
				err := p.join(j)
				wantKind(t, "a stranger", err, fault.Denied, "token")
				answers = append(answers, fmt.Sprint(err))
			}
			if id := p.Provision.TokenID(t.Context(), p.secret.ID(), token); id != "" {
				t.Errorf("TokenID of an invalid token = %s, want none, so that it gets no rate limit of its own", id)
			}
		}
		if refused := p.recordsOfKey("refused"); len(refused) > 0 || p.written(state.KeyPath(p.secret.ID())) != before {
			t.Errorf("joins with invalid tokens changed the key or wrote audit records: %v", refused)
		}
		return answers
	}

	unused := tryAll()
	must.Do(t, p.join(real))
	usedUp := tryAll()
	p.revokeKey(p.secret.ID(), iapmeshv1.Cascade_CASCADE_KEEP)
	if diff := cmp.Diff(unused, usedUp) + cmp.Diff(unused, tryAll()); diff != "" {
		t.Errorf("the errors for invalid tokens reveal the state of the key:\n%s", diff)
	}
	wantKind(t, "a token for a revoked key", p.join(p.pod(p.token())), fault.Denied, "revoked")

	admitted, voucher := p.recordsOfKey("admitted"), p.node(real).Voucher
	if len(admitted) != 1 || admitted[0]["issuer"] != p.platform.URL || admitted[0]["vouched_for"] != platformtest.Subject ||
		voucher.Issuer != p.platform.URL || voucher.Subject != platformtest.Subject {
		t.Errorf("admission records = %v, voucher = %+v; want one record, and the platform's issuer and subject in both",
			admitted, voucher)
	}

	for part := range strings.SplitSeq(real.body.Token, ".") {
		if strings.Contains(fmt.Sprint(admitted), part) {
			t.Error("the audit log contains part of the token")
		}
		for _, e := range p.entries() {
			if bytes.Contains(e.Value, []byte(part)) {
				t.Errorf("the stored record %s contains part of the token", e.Key)
			}
		}
	}
}

func TestJoinTokenAdmitsOnlyOneNode(t *testing.T) {
	t.Parallel()
	p := startPods(t, nil)
	token := p.token()
	first, other := p.pod(token), p.pod(p.token())

	must.Do(t, p.join(first))
	must.Do(t, p.join(other))
	must.Do(t, p.join(first)) // a retry after a lost response succeeds
	first.body.Token = p.token()
	must.Do(t, p.join(first))
	first.body.Token = other.body.Token
	wantKind(t, "a repeated join with another node's token", p.join(first), fault.Denied, usedToken)
	if uses := p.key(p.secret.ID()).Uses; uses != 2 {
		t.Errorf("uses of the key = %d, want 2", uses)
	}

	refuses := func(when string) {
		t.Helper()
		for _, spelling := range []string{token, p.platform.Twin(token)} {
			wantKind(t, when, p.join(p.pod(spelling)), fault.Denied, usedToken)
		}
	}
	refuses("while its node is there")
	must.Do(t, errOf2(p.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: first.id()})))
	refuses("after its node was deleted")

	p.write(state.PutFormer(p.node(first)))
	at, err := p.engine.Commit(t.Context(), store.Txn{Deletes: []string{state.NodePath(first.id())}})
	must.Do(t, err)
	must.Do(t, errOf2(p.source.WaitRevision(t.Context(), at)))
	refuses("of a former node")

	if refused := p.recordsOfKey("refused"); len(refused) != 1+3 || refused[1]["vouched_for"] != platformtest.Subject {
		t.Errorf("audit records of refused joins = %v, want 4, because each token causes at most three", refused)
	}
	if counted := p.auditLog.counted.Load(); counted != 3 {
		t.Errorf("refusals that were only counted = %d, want 3", counted)
	}

	p.rotate()
	refuses("with the key's successor")
	must.Do(t, p.join(p.pod(p.token())))
}

func TestIssuerOutageAffectsOnlyJoins(t *testing.T) {
	t.Parallel()
	p := startPods(t, nil)
	p.platform.Down.Store(true)
	pod := p.pod(p.token())
	wantKind(t, "the issuer does not answer", p.join(pod), fault.Unavailable, "public keys of the token's issuer")

	p.platform.Down.Store(false)
	p.clock.advance(time.Minute)
	must.Do(t, p.join(pod))

	p.platform.Down.Store(true)
	asked := p.platform.Requests.Load()
	must.Do(t, errOf2(p.Provision.Confirm(t.Context(), pod.id())))
	p.pass(2 * time.Hour)
	p.settled()
	if !p.node(pod).Trusted() || p.platform.Requests.Load() != asked || len(p.recordsOfKey("refused")) > 0 {
		t.Errorf("during the outage the node is %s, with refusals %v; want it trusted, no refusals and no requests to the issuer",
			p.node(pod).State, p.recordsOfKey("refused"))
	}
}

func TestConcurrentJoinsWithOneTokenAdmitOneNode(t *testing.T) {
	t.Parallel()
	p := startPods(t, nil)
	token := p.token()
	racers := []*joiner{p.pod(token), p.pod(token), p.pod(p.platform.Twin(token))}
	p.rotate()
	racers = append(racers, p.pod(token), p.pod(token), p.pod(p.platform.Twin(token)))
	must.Do(t, p.join(p.pod(p.token()))) // this makes the leader fetch the issuer's keys

	var racing sync.WaitGroup
	var admitted atomic.Int32
	for _, j := range racers {
		racing.Go(func() {
			if err := p.join(j); err == nil {
				admitted.Add(1)
			} else {
				wantKind(t, j.body.Name, err, fault.Denied, usedToken)
			}
		})
	}
	racing.Wait()

	if admitted.Load() != 1 {
		t.Errorf("%d nodes were admitted, want 1", admitted.Load())
	}
}

func TestRejoiningNodeNeedsFreshToken(t *testing.T) {
	t.Parallel()
	p := startPods(t, nil)
	former := p.pod(p.token())
	must.Do(t, p.join(former))
	must.Do(t, errOf2(p.Provision.Confirm(t.Context(), former.id())))
	left, err := keyring.LeaveByRule(*p.node(former), 0, p.clock.now())
	must.Do(t, err)
	p.write(state.PutNode(&left))

	next := p.pod("")
	next.body.FormerNode, next.body.FormerSignature = former.id(), ed25519.Sign(former.node, keyring.RejoinMessage(next.id()))
	wantKind(t, "without a token", p.join(next), fault.Denied, "requires a token")
	next.body.Token = former.body.Token
	wantKind(t, "with the same token", p.join(next), fault.Unavailable, "waits for the next one")

	next.body.Token = p.token()
	must.Do(t, p.join(next))
}

func TestRotationAndApprovalKeepTokenRule(t *testing.T) {
	t.Parallel()
	p := startPods(t, func(r *iapmeshv1.IssueKeyRequest) {
		r.NeedsApproval, r.Rotator, r.RotateEvery = true, "founder", durationpb.New(time.Minute)
	})
	rule := p.key(p.secret.ID()).Token
	approve := func(id string) {
		t.Helper()
		approved, _, _, err := p.Provision.ApproveKey(t.Context(), "admin/bob", id)
		must.Do(t, err)
		if diff := cmp.Diff(rule, approved.Token); diff != "" {
			t.Errorf("token rule of the approved key (-want +got):\n%s", diff)
		}
	}

	wantKind(t, "before the approval", p.join(p.pod(p.token())), fault.Denied, "awaits the approval")
	approve(p.secret.ID())
	p.rotate()
	approve(p.secret.ID())

	p.clock.advance(time.Minute)
	next, err := keyring.GenerateKey(p.pin, nil)
	must.Do(t, err)
	_, err = p.Provision.ProposeSuccessor(t.Context(), p.firstNode.id(),
		&iapmeshv1.ProposeSuccessorRequest{KeyId: p.secret.ID(), SuccessorPublicKey: next.PublicKey()})
	wantKind(t, "a proposal", err, fault.Denied, "awaits an administrator")
	approve(next.ID())
	must.Do(t, errOf2(p.Provision.CompleteRotation(t.Context(), p.firstNode.id(),
		&iapmeshv1.CompleteRotationRequest{KeyId: p.secret.ID(), SuccessorId: next.ID()})))

	p.secret = next
	wantKind(t, "the third key alone", p.join(p.pod("")), fault.Denied, "requires a token")
	must.Do(t, p.join(p.pod(p.token())))
}

func TestRestoreKeepsTokenRulesAndUsedTokens(t *testing.T) {
	t.Parallel()
	p := startPods(t, nil)
	saved := p.saved()
	used, unused := p.token(), p.token()
	must.Do(t, p.join(p.pod(used)))
	p.clock.advance(time.Minute)

	_, _, err := p.Restores.Restore(t.Context(), "admin/ana", p.signed(saved))
	must.Do(t, err)
	p.confirm()

	wantKind(t, "the key alone", p.join(p.pod("")), fault.Denied, "requires a token")
	wantKind(t, "a token that the snapshot does not know", p.join(p.pod(used)), fault.Denied, usedToken)
	must.Do(t, p.join(p.pod(unused)))

	// A mesh that is rebuilt from a snapshot does not know which tokens were used after it, so it rejects all
	// older tokens.
	older := p.token()
	p.clock.advance(time.Minute)
	anew := *p.view().Keyring.Restoration
	anew.Statement.SeedNode, anew.Statement.Time = p.firstNode.id(), p.clock.now()
	p.write(state.PutRestoration(&anew))
	wantKind(t, "an older token", p.join(p.pod(older)), fault.Unavailable, "older than the restore")
	must.Do(t, p.join(p.pod(p.token())))
}

func TestTokenRuleIsValidated(t *testing.T) {
	t.Parallel()
	w, platform := start(t), platformtest.Start(t)
	req := &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(t)), Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}
	demandToken(platform)(req)
	issue := func(change func(*iapmeshv1.IssueKeyRequest)) error {
		changed := proto.CloneOf(req)
		change(changed)
		_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana", changed)
		return err
	}

	wantKind(t, "both public keys",
		issue(func(r *iapmeshv1.IssueKeyRequest) { r.PublicKey = r.TokenPublicKey }), fault.Invalid, "omit public_key")
	wantKind(t, "no rule", issue(func(r *iapmeshv1.IssueKeyRequest) { r.TokenRule = nil }), fault.Invalid, "set both")
	wantKind(t, "a claim twice", issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.TokenRule.Claims = append(r.TokenRule.Claims, r.TokenRule.Claims...)
	}), fault.Invalid, "each claim once")
	must.Do(t, issue(func(r *iapmeshv1.IssueKeyRequest) { r.TokenRule.Ca, r.TokenRule.Keys = "", platform.Keys() }))

	stored := state.PutKey(w.key(keyring.KeyID(req.TokenPublicKey)))
	sent := &iapmeshv1.ProvisioningKey{}
	must.Do(t, proto.Unmarshal(state.ForFollowers(stored.Key, stored.Value), sent))
	if sent.TokenRule.GetIssuer() != platform.URL || sent.TokenRule.Keys != "" {
		t.Errorf("token rule sent to proxies = %v, want the issuer without its keys", sent.TokenRule)
	}
}

func TestTokenJoinIsSubjectToKeyScopeLineageAndCascade(t *testing.T) {
	t.Parallel()
	p := startPods(t, func(r *iapmeshv1.IssueKeyRequest) { r.Regions = []string{"eu-west"} })
	pod := p.pod(p.token())
	far, greedy := p.pod(pod.body.Token), p.pod(pod.body.Token)
	far.body.Region, greedy.body.Roles = "us-east", []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}
	wantKind(t, "another region", p.join(far), fault.Denied, "regions")
	wantKind(t, "another role", p.join(greedy), fault.Denied, "grants")

	must.Do(t, p.join(pod))
	resp, err := p.Provision.GetLineage(t.Context(), &iapmeshv1.GetLineageRequest{Key: p.secret.ID()})
	must.Do(t, err)
	if nodes := resp.Lineage.Keys[0].Nodes; len(nodes) != 1 || nodes[0].Node.Voucher.GetSubject() != platformtest.Subject {
		t.Errorf("nodes in the lineage = %v, want one with the token's subject as voucher", nodes)
	}

	p.revokeKey(p.secret.ID(), iapmeshv1.Cascade_CASCADE_QUARANTINE)
	waittest.Eventually(p.t, "the cascade has quarantined the node", func() bool { return p.node(pod).State == keyring.NodeQuarantined })
}
