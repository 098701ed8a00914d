package state

import (
	"crypto/ed25519"
	"fmt"
	"net/netip"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Stamp converts a time to a protobuf timestamp. It returns nil for the zero time.
func Stamp(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

// Time is the inverse of Stamp.
func Time(s *timestamppb.Timestamp) time.Time {
	if s == nil {
		return time.Time{}
	}
	return s.AsTime()
}

// span converts a duration to its protobuf form. It returns nil for zero.
func span(d time.Duration) *durationpb.Duration {
	if d == 0 {
		return nil
	}
	return durationpb.New(d)
}

// RevisionProto converts a revision to its protobuf form.
func RevisionProto(r revision.Revision) *iapmeshv1.Revision {
	return &iapmeshv1.Revision{Epoch: r.Epoch, Term: r.Term, Index: r.Index}
}

// optionalRevision is like RevisionProto, but returns nil for the zero revision.
func optionalRevision(r revision.Revision) *iapmeshv1.Revision {
	if r.IsZero() {
		return nil
	}
	return RevisionProto(r)
}

// RevisionOf is the inverse of RevisionProto. It returns the zero revision if r is nil.
func RevisionOf(r *iapmeshv1.Revision) revision.Revision {
	return revision.Revision{Epoch: r.GetEpoch(), Term: r.GetTerm(), Index: r.GetIndex()}
}

// put encodes a record as a store entry that can be committed.
func put(key string, m proto.Message) store.Entry {
	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		// Marshaling our own messages fails only on invalid UTF-8, which earlier validation rejects.
		panic(fmt.Sprintf("encode %s: %v", key, err))
	}
	return store.Entry{Key: key, Value: value}
}

func decode(e store.Entry, m proto.Message) error {
	if err := (proto.UnmarshalOptions{DiscardUnknown: false}).Unmarshal(e.Value, m); err != nil {
		return fault.New(fault.Internal, "decode %s: %w", e.Key, err)
	}
	return nil
}

// PutKey encodes a provisioning key.
func PutKey(k *keyring.Key) store.Entry { return put(KeyPath(k.ID), KeyProto(k)) }

// KeyProto converts a provisioning key to its API form.
func KeyProto(k *keyring.Key) *iapmeshv1.ProvisioningKey {
	p := &iapmeshv1.ProvisioningKey{
		Id: k.ID, Name: k.Name, PublicKey: k.PublicKey, Grants: RolesProto(k.Grants), Regions: k.Regions,
		RouteSelector: k.RouteSelector,
		NotBefore:     Stamp(k.NotBefore), ExpiresAt: Stamp(k.ExpiresAt), MaxUses: k.MaxUses,
		MaxActive: k.MaxActive, Uses: k.Uses,
		State: keyStates.proto(k.State), Predecessor: k.Predecessor, Successor: k.Successor,
		GraceUntil: Stamp(k.GraceUntil),
		CreatedBy:  k.CreatedBy, CreatedAt: Stamp(k.CreatedAt), Reason: k.Reason,
		Cascade: cascades.proto(k.Cascade), RevokedAt: Stamp(k.RevokedAt),
		NeedsApproval: k.NeedsApproval, ApprovedBy: k.ApprovedBy, ApprovedAt: Stamp(k.ApprovedAt),
		ApprovalGrace: span(k.ApprovalGrace), RevokedBy: k.RevokedBy,
		RotateEvery: span(k.RotateEvery), RotateGrace: span(k.RotateGrace), Rotator: k.Rotator,
		RotateRequested: k.RotateRequested, ProposedBy: k.ProposedBy, ScheduledBy: k.ScheduledBy,
		Service: k.Service, ReplaceAfter: span(k.ReplaceAfter), LeaveAfter: span(k.LeaveAfter), Private: k.Private,
		TokenRule:       TokenRuleProto(k.Token),
		CreatedRevision: optionalRevision(k.CreatedRevision), CascadeRevision: optionalRevision(k.CascadeRevision),
	}

	for _, c := range k.SourceCIDRs {
		p.SourceCidrs = append(p.SourceCidrs, c.String())
	}
	for _, u := range k.RecentUses {
		p.RecentUses = append(p.RecentUses, &iapmeshv1.KeyUse{Node: u.Node, Name: u.Name, At: Stamp(u.At)})
	}
	return p
}

// KeyOf is the inverse of KeyProto.
func KeyOf(p *iapmeshv1.ProvisioningKey) (*keyring.Key, error) {
	k := &keyring.Key{
		ID: p.Id, Name: p.Name, PublicKey: p.PublicKey, Grants: RolesOf(p.Grants), Regions: p.Regions,
		RouteSelector: p.RouteSelector,
		NotBefore:     Time(p.NotBefore), ExpiresAt: Time(p.ExpiresAt), MaxUses: p.MaxUses, MaxActive: p.MaxActive,
		Uses:  p.Uses,
		State: keyStates.domain(p.State), Predecessor: p.Predecessor, Successor: p.Successor,
		GraceUntil: Time(p.GraceUntil),
		CreatedBy:  p.CreatedBy, CreatedAt: Time(p.CreatedAt), Reason: p.Reason,
		Cascade: cascades.domain(p.Cascade), RevokedAt: Time(p.RevokedAt),
		NeedsApproval: p.NeedsApproval, ApprovedBy: p.ApprovedBy, ApprovedAt: Time(p.ApprovedAt),
		ApprovalGrace: p.ApprovalGrace.AsDuration(),
		RevokedBy:     p.RevokedBy,
		RotateEvery:   p.RotateEvery.AsDuration(), RotateGrace: p.RotateGrace.AsDuration(), Rotator: p.Rotator,
		RotateRequested: p.RotateRequested, ProposedBy: p.ProposedBy, ScheduledBy: p.ScheduledBy,
		Service: p.Service, ReplaceAfter: p.ReplaceAfter.AsDuration(), Private: p.Private,
		LeaveAfter: p.LeaveAfter.AsDuration(), Token: TokenRuleOf(p.TokenRule),
		CreatedRevision: RevisionOf(p.CreatedRevision), CascadeRevision: RevisionOf(p.CascadeRevision),
	}

	if len(k.PublicKey) != ed25519.PublicKeySize {
		return nil, fault.New(fault.Internal, "provisioning key %s: its public key has %d bytes", k.ID,
			len(k.PublicKey))
	}

	for _, c := range p.SourceCidrs {
		prefix, err := netip.ParsePrefix(c)
		if err != nil {
			return nil, fault.New(fault.Internal, "provisioning key %s: source %q: %w", k.ID, c, err)
		}
		k.SourceCIDRs = append(k.SourceCIDRs, prefix)
	}
	for _, u := range p.RecentUses {
		k.RecentUses = append(k.RecentUses, keyring.Use{Node: u.Node, Name: u.Name, At: Time(u.At)})
	}
	return k, nil
}

// PutNode encodes a node.
func PutNode(n *keyring.Node) store.Entry { return put(NodePath(n.ID), NodeProto(n)) }

// NodeProto converts a node to its API form.
func NodeProto(n *keyring.Node) *iapmeshv1.Node {
	return &iapmeshv1.Node{
		Id: n.ID, Name: n.Name, Region: n.Region, Roles: RolesProto(n.Roles), RouteSelector: n.RouteSelector,
		Addresses: AddressesProto(n.Addresses),
		PublicKey: n.PublicKey, SealingPublicKey: n.SealingPublicKey, ProvisioningKey: n.ProvisioningKey,
		BoundKey: n.BoundKey,
		State:    nodeStates.proto(n.State), JoinId: n.JoinID, EnrolledAt: Stamp(n.EnrolledAt),
		StateSince:           Stamp(n.StateSince),
		CertificateExpiresAt: Stamp(n.CertExpiresAt), Reason: n.Reason, SessionPublicKey: n.SessionPublicKey,
		Features: n.Features, Private: n.Private, AuditLogEnd: auditLogEndProto(n.AuditLogEnd), Silent: n.Silent,
		UnconfirmedUntil: Stamp(n.UnconfirmedUntil), Voucher: voucherProto(n.Voucher),
		StateRevision: optionalRevision(n.StateRevision),
	}
}

// NodeOf is the inverse of NodeProto.
func NodeOf(p *iapmeshv1.Node) (*keyring.Node, error) {
	if len(p.PublicKey) != ed25519.PublicKeySize {
		return nil, fault.New(fault.Internal, "node %s: its public key has %d bytes", p.Id, len(p.PublicKey))
	}
	return &keyring.Node{
		ID: p.Id, Name: p.Name, Region: p.Region, Roles: RolesOf(p.Roles), RouteSelector: p.RouteSelector,
		Addresses: AddressesOf(p.Addresses),
		PublicKey: p.PublicKey, SealingPublicKey: p.SealingPublicKey, ProvisioningKey: p.ProvisioningKey,
		BoundKey: p.BoundKey,
		State:    nodeStates.domain(p.State), JoinID: p.JoinId, EnrolledAt: Time(p.EnrolledAt),
		StateSince:    Time(p.StateSince),
		CertExpiresAt: Time(p.CertificateExpiresAt), Reason: p.Reason, SessionPublicKey: p.SessionPublicKey,
		Features: p.Features, Private: p.Private, AuditLogEnd: auditLogEndOf(p.AuditLogEnd), Silent: p.Silent,
		UnconfirmedUntil: Time(p.UnconfirmedUntil), Voucher: voucherOf(p.Voucher),
		StateRevision: RevisionOf(p.StateRevision),
	}, nil
}

func auditLogEndProto(e keyring.AuditLogEnd) *iapmeshv1.AuditLogEnd {
	if e.Run == "" {
		return nil
	}
	return &iapmeshv1.AuditLogEnd{Run: e.Run, Size: e.Size, Stored: e.Stored, Closed: e.Closed, At: Stamp(e.At)}
}

func auditLogEndOf(p *iapmeshv1.AuditLogEnd) keyring.AuditLogEnd {
	return keyring.AuditLogEnd{Run: p.GetRun(), Size: p.GetSize(), Stored: p.GetStored(), Closed: p.GetClosed(),
		At: Time(p.GetAt())}
}

// AddressesProto converts a node's addresses to their protobuf form.
func AddressesProto(a keyring.Addresses) *iapmeshv1.Addresses {
	return &iapmeshv1.Addresses{Mesh: a.Mesh, Gossip: a.Gossip, Proxy: a.Proxy, DialOut: a.DialOut}
}

// AddressesOf is the inverse of AddressesProto.
func AddressesOf(a *iapmeshv1.Addresses) keyring.Addresses {
	return keyring.Addresses{Mesh: a.GetMesh(), Gossip: a.GetGossip(), Proxy: a.GetProxy(),
		DialOut: a.GetDialOut()}
}

// PutAdmin encodes an administrator.
func PutAdmin(a *keyring.Admin) store.Entry { return put(AdminPath(a.ID), AdminProto(a)) }

// AdminProto converts an administrator to its API form.
func AdminProto(a *keyring.Admin) *iapmeshv1.Admin {
	return &iapmeshv1.Admin{
		Id: a.ID, Name: a.Name, PublicKey: a.PublicKey, CreatedAt: Stamp(a.CreatedAt),
		ExpiresAt: Stamp(a.ExpiresAt),
		RevokedAt: Stamp(a.RevokedAt), Reason: a.Reason, Role: adminRoles.proto(a.Role),
	}
}

// AdminOf is the inverse of AdminProto.
func AdminOf(p *iapmeshv1.Admin) *keyring.Admin {
	return &keyring.Admin{
		ID: p.Id, Name: p.Name, PublicKey: p.PublicKey, CreatedAt: Time(p.CreatedAt), ExpiresAt: Time(p.ExpiresAt),
		RevokedAt: Time(p.RevokedAt), Reason: p.Reason, Role: AdminRoleOf(p.Role),
	}
}

func adminOf(p *iapmeshv1.Admin) (*keyring.Admin, error) {
	if len(p.PublicKey) != ed25519.PublicKeySize {
		return nil, fault.New(fault.Internal, "administrator %s: its public key has %d bytes", p.Id,
			len(p.PublicKey))
	}
	return AdminOf(p), nil
}

// PutSigningKey encodes a signing key.
func PutSigningKey(k *keyring.SigningKey) store.Entry {
	return put(SigningKeyPath(k.KID), SigningKeyProto(k))
}

// SigningKeyProto converts a signing key to its API form.
func SigningKeyProto(k *keyring.SigningKey) *iapmeshv1.SigningKey {
	return &iapmeshv1.SigningKey{
		Kid: k.KID, Kind: signingKinds.proto(k.Kind), Node: k.Node, Region: k.Region,
		RouteSelector: k.RouteSelector, PublicKey: k.PublicKey,
		State: signingStates.proto(k.State), AnnouncedAt: Stamp(k.AnnouncedAt), ActiveAt: Stamp(k.ActiveAt),
		RetireAt:   Stamp(k.RetireAt),
		StateSince: Stamp(k.StateSince), RotateRequested: k.RotateRequested, Reason: k.Reason,
		ProvisioningKey: k.ProvisioningKey, CreatedRevision: optionalRevision(k.CreatedRevision),
	}
}

// SigningKeyOf is the inverse of SigningKeyProto. at is the revision of the record's last write.
func SigningKeyOf(p *iapmeshv1.SigningKey, at revision.Revision) *keyring.SigningKey {
	return &keyring.SigningKey{
		KID: p.Kid, Kind: signingKinds.domain(p.Kind), Node: p.Node, Region: p.Region,
		RouteSelector: p.RouteSelector, PublicKey: p.PublicKey,
		State: signingStates.domain(p.State), AnnouncedAt: Time(p.AnnouncedAt), ActiveAt: Time(p.ActiveAt),
		RetireAt:   Time(p.RetireAt),
		StateSince: Time(p.StateSince), RotateRequested: p.RotateRequested, Reason: p.Reason,
		ProvisioningKey: p.ProvisioningKey, Revision: at, CreatedRevision: RevisionOf(p.CreatedRevision),
	}
}

// PutRevocation encodes a revocation.
func PutRevocation(r *keyring.Revocation) store.Entry {
	return put(RevocationPath(r.Kind, r.Value), RevocationProto(r))
}

// PutLifted returns the store entry that records who lifted a revocation, and when.
func PutLifted(r *keyring.Revocation, by string, at time.Time) store.Entry {
	return put(LiftedPath(r.Kind, r.Value),
		RevocationProto(&keyring.Revocation{Kind: r.Kind, Value: r.Value, By: by, At: at}))
}

// RevocationProto converts a revocation to its API form.
func RevocationProto(r *keyring.Revocation) *iapmeshv1.Revocation {
	return &iapmeshv1.Revocation{
		Kind: revocationKinds.proto(r.Kind), Value: r.Value, Block: r.Block, Reason: r.Reason,
		By: r.By, At: Stamp(r.At), ExpiresAt: Stamp(r.ExpiresAt),
		Addresses: BlockedAddressesProto(r.Addresses),
	}
}

// RevocationOf is the inverse of RevocationProto. at is the revision of the record's last write.
func RevocationOf(p *iapmeshv1.Revocation, at revision.Revision) *keyring.Revocation {
	return &keyring.Revocation{
		Kind: revocationKinds.domain(p.Kind), Value: p.Value, Block: p.Block, Reason: p.Reason, By: p.By,
		At:        Time(p.At),
		ExpiresAt: Time(p.ExpiresAt), Revision: at, Addresses: BlockedAddressesOf(p.Value, p.Addresses),
	}
}

// PutRecipientGroup encodes a recipient group.
func PutRecipientGroup(a *keyring.RecipientGroup) store.Entry {
	return put(RecipientGroupPath(a.Name), RecipientGroupProto(a))
}

// RecipientGroupProto converts a recipient group to its protobuf form, omitting the wrapped keys that are
// stored separately.
func RecipientGroupProto(a *keyring.RecipientGroup) *iapmeshv1.RecipientGroup {
	p := &iapmeshv1.RecipientGroup{Name: a.Name, Version: a.Version, RotatedAt: Stamp(a.RotatedAt),
		KeyRevision: optionalRevision(a.KeyRevision)}
	for _, w := range a.Wraps {
		if !w.Apart {
			p.Wraps = append(p.Wraps, wrapProto(w))
		}
	}
	for _, e := range a.EarlierKeys {
		p.EarlierKeys = append(p.EarlierKeys, &iapmeshv1.EarlierKey{Version: e.Version, Ciphertext: e.Ciphertext,
			Exposed: e.Exposed})
	}
	return p
}

// RecipientGroupOf is the inverse of RecipientGroupProto.
func RecipientGroupOf(p *iapmeshv1.RecipientGroup) *keyring.RecipientGroup {
	a := &keyring.RecipientGroup{Name: p.Name, Version: p.Version, RotatedAt: Time(p.RotatedAt),
		KeyRevision: RevisionOf(p.KeyRevision)}
	for _, w := range p.Wraps {
		a.Wraps = append(a.Wraps, keyring.Wrap{Node: w.Node, Encapsulated: w.Encapsulated,
			Ciphertext: w.Ciphertext})
	}
	for _, e := range p.EarlierKeys {
		a.EarlierKeys = append(a.EarlierKeys, keyring.EarlierKey{Version: e.Version, Ciphertext: e.Ciphertext,
			Exposed: e.Exposed})
	}
	return a
}

// PutSecret returns the store entry for a secret, which is already encrypted.
func PutSecret(s *keyring.Secret) store.Entry {
	return put(SecretPath(s.RecipientGroup, s.Name), &iapmeshv1.Secret{
		RecipientGroup: s.RecipientGroup, Name: s.Name, Version: s.Version, Ciphertext: s.Ciphertext,
		At: Stamp(s.At),
	})
}

// SecretOf decodes a secret encoded by PutSecret.
func SecretOf(p *iapmeshv1.Secret) *keyring.Secret {
	return &keyring.Secret{RecipientGroup: p.RecipientGroup, Name: p.Name, Version: p.Version,
		Ciphertext: p.Ciphertext, At: Time(p.At)}
}

// PutMesh returns the store entry for the mesh's metadata, such as its ID and trust domain.
func PutMesh(m keyring.Mesh) store.Entry {
	return put(PathMesh, &iapmeshv1.Mesh{
		Id: m.ID, TrustDomain: m.TrustDomain, CreatedAt: Stamp(m.CreatedAt), EngineEpoch: m.EngineEpoch,
		CreatedWith: m.CreatedWith,
	})
}

// MeshOf decodes the mesh metadata encoded by PutMesh.
func MeshOf(p *iapmeshv1.Mesh) (keyring.Mesh, error) {
	return keyring.Mesh{
		ID: p.Id, TrustDomain: p.TrustDomain, CreatedAt: Time(p.CreatedAt), EngineEpoch: p.EngineEpoch,
		CreatedWith: p.CreatedWith,
	}, nil
}

// PutManifest encodes the manifest.
func PutManifest(m *iapmeshv1.Manifest) store.Entry { return put(PathManifest, m) }

// PutBlob returns the store entry for a resource, keyed by its hash.
func PutBlob(hash [32]byte, r *iapmeshv1.Resource) store.Entry { return put(BlobPath(hash), r) }
