package provision

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const joinVersion = 1

// recordsOfJoin is how many records a proxy's join usually writes: the node, its session key, and the keys of
// three recipient groups.
const recordsOfJoin = 5

// errJoin is the only error returned until the provisioning key's signature has been verified, so that an
// unauthenticated client learns nothing, not even whether the key exists.
var errJoin = fault.New(fault.Unauthenticated,
	wording.JoinPrefix+
		"unauthenticated: the key is unknown here, or the signature is not for this connection "+
		"(a load balancer that terminates TLS between you and the mesh breaks it)")

// JoinAttempt is a join request with details of its connection, as seen by the control node that terminated
// TLS.
type JoinAttempt struct {
	Request *iapmeshv1.JoinRequest
	EKM     [32]byte
	Source  netip.Addr
}

// joiner is a join attempt whose signatures have been verified.
type joiner struct {
	body      *iapmeshv1.JoinBody
	csr       *x509.CertificateRequest
	nodeKey   ed25519.PublicKey // public key from csr
	departure *departure        // handles the departure of a replaced node
	source    netip.Addr
	token     *jointoken.Token // nil if the provisioning key requires no token

	replaces *keyring.Node // node removed by the commit that admits the joiner, or nil
}

// Join admits a node and issues its certificate, or returns an error naming the rule that refused it. A
// refused join does not change the state. A retry with the same join ID and keys returns the same node, so a
// lost response is harmless.
func (s *Service) Join(ctx context.Context, a JoinAttempt) (*iapmeshv1.JoinResponse, error) {
	if err := s.CatchUp(ctx); err != nil { // a newly issued key may not be in this node's view yet
		return nil, err
	}

	key, j, err := s.authenticate(ctx, a)
	if err != nil {
		return nil, s.refuseJoin(ctx, a, key, err)
	}
	if err := s.canCertify(); err != nil { // avoid storing a node that cannot get a certificate
		return nil, s.refuseJoin(ctx, a, key, err)
	}

	var node *keyring.Node
	var at revision.Revision
	err = s.withDeparture(ctx, false, func(d *departure) (err error) {
		decide := func(t *txn.Tx) (err error) {
			t.IncludeWritesInView() // limits, names and tokens also count the earlier joins of the batch
			j.replaces, j.departure = nil, d
			resumed := false
			if node, resumed, err = s.enrol(t, j); err == nil {
				recordJoin(t, j, node, resumed)
			}
			return err
		}
		at, err = s.ActTogether(ctx, txn.Routine{What: "join", Records: recordsOfJoin, Decide: decide})
		return err
	})
	if err != nil {
		return nil, s.refuseJoin(ctx, a, key, err)
	}

	cert, err := s.certify(node, j.csr)
	if err != nil {
		return nil, s.refuseJoin(ctx, a, key, err)
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.JoinResponse{
		NodeId: node.ID, Certificate: cert.Raw, Bundle: v.Keyring.Chain(cert), Revision: state.RevisionProto(at),
		ControlNodes: ControlNodes(v, s.NodeID), MeshId: v.Keyring.Mesh.ID, TrustDomain: v.Keyring.Mesh.TrustDomain,
		FeaturesInUse: v.FeaturesInUse(),
	}, nil
}

func recordJoin(t *txn.Tx, j *joiner, node *keyring.Node, resumed bool) {
	by, act := "key/"+j.body.KeyId, action.Join
	if old := j.replaces; old != nil {
		t.Record(action.NodeLeft, by, map[string]string{"node": old.ID, "name": old.Name, "reason": old.Reason})
	}
	if onlyAggregator(node.Roles) {
		act = action.JoinAggregator
	}
	t.Record(act, by, withVoucher(j.token, map[string]string{"decision": "admitted", "node": node.ID,
		"name": node.Name, "region": node.Region, "source": j.source.String(), "resumed": txn.YesNo(resumed),
		// The public key and roles allow the node's audit log to be verified after a restore that loses the node.
		"public_key": hex.EncodeToString(node.PublicKey), "roles": joined(node.Roles)}))
}

// provenKey identifies the provisioning key that a caller has authenticated with, by signing with the key and
// presenting a token if the key requires one. The zero value means that the caller is unauthenticated.
type provenKey struct {
	id    string
	token *jointoken.Token
}

// refuseJoin logs a refused join and returns err. It writes an audit record only if the caller authenticated
// with a provisioning key, so that unauthenticated clients cannot fill the audit log.
func (s *Service) refuseJoin(ctx context.Context, a JoinAttempt, key provenKey, err error) error {
	if errors.Is(err, context.Canceled) { // no decision was made
		s.Logger.Info("a node stopped before its join was complete", "source", a.Source.String(), "key", key.id)
		return err
	}
	if refusal, ok := errors.AsType[*jointoken.Refusal](err); ok {
		s.Logger.Warn("join refused", "source", a.Source.String(), "error", err, "token_problem", refusal.Detail)
		return err
	}
	s.Logger.Warn("join refused", "source", a.Source.String(), "key", key.id, "error", err)
	// An Unavailable error is not audited, because no decision was made.
	if key.id == "" || fault.Is(err, fault.Unavailable) {
		return err
	}

	by := "key/" + key.id
	if s.mayRecordRefusal(key.token) {
		s.Note(ctx, action.RefuseJoin, by, withVoucher(key.token,
			map[string]string{"decision": "refused", "source": a.Source.String(), "reason": err.Error()}))
	} else {
		s.AuditLog.CountRefusal(a.Source, &audit.Record{Actor: audit.Actor{Subject: by},
			Detail: map[string]string{"call": "EnrollService/Join"}})
	}
	return err
}

// authenticate verifies the request's three signatures, which cover the exact body bytes and this TLS
// connection, and verifies the token if the key requires one. Once the provisioning key is authenticated, it
// is returned even if a later check fails.
func (s *Service) authenticate(ctx context.Context, a JoinAttempt) (proven provenKey, _ *joiner, _ error) {
	body := a.Request.GetBody()
	if len(body) == 0 || len(body) > keyring.MaxJoinBody {
		return proven, nil, errJoin
	}
	b := &iapmeshv1.JoinBody{}
	if err := proto.Unmarshal(body, b); err != nil || b.Version != joinVersion {
		return proven, nil, errJoin
	}

	v, err := s.View()
	if err != nil {
		return proven, nil, err
	}
	key := v.Keyring.Keys[b.KeyId]
	if key == nil {
		return proven, nil, errJoin
	}

	if err := keyring.VerifyJoin(keyring.SignerProvisioning, key.PublicKey, a.EKM,
		body, a.Request.ProvisioningSignature); err != nil {
		return proven, nil, errJoin
	}
	token, err := s.verifyToken(ctx, key, b.Token)
	if err != nil {
		return proven, nil, err
	}

	proven = provenKey{key.ID, token}
	csr, err := keyring.ParseCSR(b.Csr)
	if err != nil {
		return proven, nil, err
	}
	if len(b.JoinId) != 16 || len(b.SessionPublicKey) != ed25519.PublicKeySize {
		return proven, nil, fault.New(fault.Invalid,
			wording.JoinPrefix+
				"join id of %d bytes, want 16; session key of %d, want %d",
			len(b.JoinId), len(b.SessionPublicKey), ed25519.PublicKeySize)
	}

	nodeKey := csr.PublicKey.(ed25519.PublicKey) // ParseCSR accepts only Ed25519 keys
	if err := keyring.VerifyJoin(keyring.SignerNode, nodeKey, a.EKM, body, a.Request.NodeSignature); err != nil {
		return proven, nil, err
	}
	if err := keyring.VerifyJoin(keyring.SignerSession, b.SessionPublicKey, a.EKM,
		body, a.Request.SessionSignature); err != nil {
		return proven, nil, err
	}

	return proven, &joiner{body: b, csr: csr, nodeKey: nodeKey, source: a.Source.Unmap(), token: token}, nil
}

// enrol stores a new node, or returns the node that an earlier attempt of the same join created.
func (s *Service) enrol(t *txn.Tx, j *joiner) (node *keyring.Node, resumed bool, err error) {
	if err := t.View.Keyring.Closed(); err != nil {
		return nil, false, err
	}
	if err := feature.Validate(j.body.Features); err != nil {
		return nil, false, err
	}
	if err := CheckNodeFeatures(t.View, j.body.Features); err != nil {
		// Return Conflict rather than Denied, because on Denied older releases tell the user to request another
		// key.
		return nil, false, fault.Wrap(fault.Conflict, err)
	}

	key, err := t.Key(j.body.KeyId)
	if err != nil {
		return nil, false, err
	}
	if err := checkUnusedToken(t, key, j); err != nil {
		return nil, false, err
	}

	known, err := t.Node(keyring.NodeID(j.nodeKey))
	if err != nil && !fault.Is(err, fault.NotFound) {
		return nil, false, err
	}
	// Also look up the join ID, so that ResumeJoin can reject an ID that belongs to another node.
	if known == nil {
		known = t.View.Keyring.NodeByJoinID(hex.EncodeToString(j.body.JoinId))
	}
	if known != nil {
		t.Certain = true
		return known, true, resume(key, known, j)
	}

	// The records that the join creates are guarded. The other uses of its keys need no guard, which would
	// halve the size of a batch, because all keys are added by serialized commits.
	if err := errors.Join(checkKeyAbsent(t.Exists, wording.JoinPrefix+"node key", j.nodeKey),
		checkKeyAbsent(t.Exists, wording.JoinPrefix+"session key", j.body.SessionPublicKey)); err != nil {
		return nil, false, err
	}

	admitted, err := s.admit(t, key, j)
	if err != nil {
		return nil, false, err
	}
	if err := s.confirmFormer(t, j.body, &admitted); err != nil {
		return nil, false, err
	}
	if err := s.recordLostFormer(t, j, &admitted); err != nil {
		return nil, false, err
	}

	admitted.Features = feature.Union(j.body.Features)
	t.Put(state.PutNode(&admitted))
	if err := FirstSessionKey(t, &admitted); err != nil {
		return nil, false, err
	}
	return &admitted, false, s.Secrets.AddToGroups(t, &admitted)
}

// resume checks that j is a retry of the join attempt that created the given node.
func resume(key *keyring.Key, known *keyring.Node, j *joiner) error {
	if err := keyring.ResumeJoin(*key, *known, keyring.JoinIdentity{
		JoinID: hex.EncodeToString(j.body.JoinId), Key: key.ID, NodeKey: j.nodeKey,
		SessionKey: j.body.SessionPublicKey, Voucher: j.voucher(),
	}); err != nil {
		return err
	}
	// Without this check, a node that is not dial_out could join through the tunnel endpoint.
	if j.body.Addresses.GetDialOut() && !known.Addresses.DialOut {
		return fault.New(fault.Conflict,
			wording.JoinPrefix+"the first attempt was without dial_out; join again with an empty data_dir")
	}
	if !bytes.Equal(known.SealingPublicKey, j.body.SealingPublicKey) {
		return fault.New(fault.Conflict,
			wording.JoinPrefix+
				"the sealing key is not that of the first attempt; join again with a new id and new keys")
	}
	return nil
}

func (s *Service) admit(t *txn.Tx, key *keyring.Key, j *joiner) (keyring.Node, error) {
	b := j.body
	old, oldID := t.View.Keyring.NodeNamed(b.Name), ""
	if old != nil { // the old node must leave first, so do not count it against the key's limit
		oldID = old.ID
	}
	active := 0
	if key.MaxActive > 0 { // counting visits every node of the mesh
		active = t.View.Keyring.CountActive(key.ID, oldID)
	}
	admitted, err := keyring.AdmitJoin(*key, keyring.JoinFacts{
		Now: t.Now, Node: keyring.NodeID(j.nodeKey), Name: b.Name, Roles: state.RolesOf(b.Roles), Region: b.Region,
		SourceIP: j.source, ActiveNodes: active, Voucher: j.voucher(),
	})
	if err != nil {
		return keyring.Node{}, err
	}

	node, err := keyring.EnrolNode(admitted, keyring.EnrolRequest{
		JoinID: hex.EncodeToString(b.JoinId), Name: b.Name, Region: b.Region, Roles: state.RolesOf(b.Roles),
		Addresses: state.AddressesOf(b.Addresses),
		PublicKey: j.nodeKey, SealingPublicKey: b.SealingPublicKey, SessionPublicKey: b.SessionPublicKey,
		CertExpiresAt: t.Now.Add(keyring.NodeCertLife), Now: t.Now, Voucher: j.voucher(),
	})
	if err == nil {
		err = t.View.Keyring.CheckPrivateRegion(&node)
	}
	if err != nil {
		return keyring.Node{}, err
	}

	if old != nil {
		if j.replaces, err = j.departure.replace(t, key, old.ID, &node); err != nil {
			return keyring.Node{}, err
		}
	}

	t.Put(state.PutKey(&admitted))
	return node, nil
}

// replace removes the existing node that has the same name as a joining node, if the key allows it. Names
// must be unique among trusted nodes, because operators refer to nodes by name.
func (d *departure) replace(t *txn.Tx, key *keyring.Key, id string, by *keyring.Node) (*keyring.Node, error) {
	old, err := t.Node(id)
	if err != nil {
		return nil, err
	}
	_, leadingSince := d.Leading()
	left, err := t.View.Keyring.ReplaceNode(key, *old, by, d.silentSince(old, leadingSince))
	if err != nil {
		return nil, err
	}
	if err = d.mayRemove(t, id); err == nil {
		err = d.complete(t, &left)
	}
	if err != nil {
		return nil, fmt.Errorf("replace node %s, which has the name %q: %w", id, old.Name, err)
	}
	t.Put(state.PutNode(&left))
	return &left, nil
}

// FirstSessionKey announces the session key that a new proxy presented when it joined.
func FirstSessionKey(t *txn.Tx, n *keyring.Node) error {
	if !n.HasRole(keyring.RoleProxy) {
		return nil
	}
	key, err := keyring.AnnounceSessionKey(*n, n.SessionPublicKey, t.View.Keyring.SigningKeys, t.Now)
	if err != nil {
		return err
	}
	if _, err := t.Get(state.SigningKeyPath(key.KID)); err != nil { // ensures the key is still absent at commit
		return err
	}
	t.Put(state.PutSigningKey(&key))
	return nil
}

// ControlNodes returns the control nodes and their addresses, starting with the node that has the given ID.
func ControlNodes(v *state.View, first string) []*iapmeshv1.ControlNode {
	var out []*iapmeshv1.ControlNode
	for _, n := range slices.SortedFunc(slices.Values(v.Keyring.ControlNodes()), keyring.CompareNodes) {
		if n.Addresses.Mesh != "" {
			at := len(out)
			if n.ID == first {
				at = 0
			}
			out = slices.Insert(out, at,
				&iapmeshv1.ControlNode{NodeId: n.ID, Region: n.Region, Address: n.Addresses.Mesh, PublicKey: n.PublicKey})
		}
	}
	return out
}

// Admit handles a join request relayed by the control node that terminated its TLS connection.
func (s *Service) Admit(
	ctx context.Context, req *iapmeshv1.RelayJoinRequest,
) (*iapmeshv1.JoinResponse, error) {
	source, err := netip.ParseAddr(req.SourceAddress)
	if err != nil || len(req.ExportedKeyingMaterial) != 32 {
		return nil, fault.New(fault.Invalid,
			wording.JoinPrefix+"expected a source address and 32 bytes of keying material")
	}
	return s.Join(ctx, JoinAttempt{Request: req.Join, EKM: [32]byte(req.ExportedKeyingMaterial), Source: source})
}
