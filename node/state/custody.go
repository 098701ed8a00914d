package state

import (
	"crypto/x509"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var ringPhases = table[keyring.RingPhase, iapmeshv1.GossipRingPhase]{
	keyring.RingStable:  iapmeshv1.GossipRingPhase_GOSSIP_RING_PHASE_STEADY,
	keyring.RingInstall: iapmeshv1.GossipRingPhase_GOSSIP_RING_PHASE_INSTALL,
	keyring.RingUse:     iapmeshv1.GossipRingPhase_GOSSIP_RING_PHASE_USE,
}

// PutAuthority returns the store entry for a CA.
func PutAuthority(a *keyring.Authority) store.Entry {
	return put(AuthorityPath(a.Serial), AuthorityProto(a))
}

// AuthorityProto converts a CA to its API form.
func AuthorityProto(a *keyring.Authority) *iapmeshv1.Authority {
	p := &iapmeshv1.Authority{
		Serial: a.Serial, Certificate: a.Certificate.Raw, State: authorityStates.proto(a.State),
		CreatedAt: Stamp(a.CreatedAt), ActiveAt: Stamp(a.ActiveAt), RetiredAt: Stamp(a.RetiredAt),
		Succession:      a.Succession,
		CreatedRevision: optionalRevision(a.CreatedRevision),
	}
	for _, c := range a.CrossCertificates {
		p.CrossCertificates = append(p.CrossCertificates, c.Raw)
	}
	return p
}

// AuthorityOf is the inverse of AuthorityProto. at is the revision of the record's last write.
func AuthorityOf(p *iapmeshv1.Authority, at revision.Revision) (*keyring.Authority, error) {
	cert, err := x509.ParseCertificate(p.Certificate)
	if err != nil {
		return nil, fault.New(fault.Internal, "CA %s: %w", p.Serial, err)
	}

	a := &keyring.Authority{
		Serial: p.Serial, Certificate: cert, State: authorityStates.domain(p.State),
		CreatedAt: Time(p.CreatedAt), ActiveAt: Time(p.ActiveAt), RetiredAt: Time(p.RetiredAt), Revision: at,
		Succession:      p.Succession,
		CreatedRevision: RevisionOf(p.CreatedRevision),
	}

	for _, der := range p.CrossCertificates {
		cross, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fault.New(fault.Internal, "CA %s: cross-signed certificate: %w", p.Serial, err)
		}
		a.CrossCertificates = append(a.CrossCertificates, cross)
	}
	return a, nil
}

// PutGossipRing returns the store entry for the rotation state of the gossip keys.
func PutGossipRing(r keyring.GossipRing) store.Entry { return put(PathGossipRing, GossipRingProto(r)) }

// GossipRingProto converts the rotation state of the gossip keys to its API form.
func GossipRingProto(r keyring.GossipRing) *iapmeshv1.GossipRing {
	return &iapmeshv1.GossipRing{Phase: ringPhases.proto(r.Phase), Since: Stamp(r.Since),
		BegunAt: Stamp(r.BegunAt)}
}

// GossipRingOf is the inverse of GossipRingProto. at is the revision of the record's last write.
func GossipRingOf(p *iapmeshv1.GossipRing, at revision.Revision) keyring.GossipRing {
	return keyring.GossipRing{Phase: ringPhases.domain(p.Phase), Since: Time(p.Since), BegunAt: Time(p.BegunAt),
		Revision: at}
}
