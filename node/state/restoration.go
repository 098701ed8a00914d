package state

import (
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// PathRestoration is the store key of the most recent restoration.
const PathRestoration = "meta/restoration"

var (
	restorationKinds = table[keyring.RestorationKind, iapmeshv1.RestorationKind]{
		keyring.RestoreSnapshot: iapmeshv1.RestorationKind_RESTORATION_KIND_RESTORE,
		keyring.RestoreSurvivor: iapmeshv1.RestorationKind_RESTORATION_KIND_RECOVER,
	}
	restorationPhases = table[keyring.RestorationPhase, iapmeshv1.RestorationPhase]{
		keyring.RestorationRunning:   iapmeshv1.RestorationPhase_RESTORATION_PHASE_RESTORING,
		keyring.RestorationAwaiting:  iapmeshv1.RestorationPhase_RESTORATION_PHASE_AWAITING_CONFIRMATION,
		keyring.RestorationConfirmed: iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED,
	}
)

// PutRestoration encodes a restoration.
func PutRestoration(r *keyring.Restoration) store.Entry {
	return put(PathRestoration, RestorationProto(r))
}

// RestorationProto converts a restoration to its API form.
func RestorationProto(r *keyring.Restoration) *iapmeshv1.Restoration {
	p := &iapmeshv1.Restoration{
		Statement: StatementProto(&r.Statement), By: r.By, ByName: r.ByName, Signature: r.Signature,
		Phase:        restorationPhases.proto(r.Phase),
		SessionsFrom: RevisionProto(r.SessionsFrom), Kept: r.Kept, Confirmed: r.Confirmed,
		ConfirmedBy: r.ConfirmedBy, Except: r.Except,
	}

	for _, k := range r.List.Keys {
		p.Keys = append(p.Keys, &iapmeshv1.HeldKey{Id: k.ID, State: keyStates.proto(k.State)})
	}
	for _, n := range r.List.Nodes {
		p.Nodes = append(p.Nodes, &iapmeshv1.HeldNode{Id: n.ID, State: nodeStates.proto(n.State)})
	}

	p.Refused = DenialsProto(r.Refused)
	if f := r.Founding; f != nil {
		p.Founding = &iapmeshv1.SignedRestoration{Statement: StatementProto(&f.Statement), By: f.By,
			Signature: f.Signature}
	}
	return p
}

// RestorationOf is the inverse of RestorationProto.
func RestorationOf(p *iapmeshv1.Restoration) *keyring.Restoration {
	r := &keyring.Restoration{
		Statement: *StatementOf(p.Statement), By: p.By, ByName: p.ByName, Signature: p.Signature,
		Phase:        restorationPhases.domain(p.Phase),
		SessionsFrom: RevisionOf(p.SessionsFrom), Kept: p.Kept, Confirmed: p.Confirmed, ConfirmedBy: p.ConfirmedBy,
		Except:  p.Except,
		Refused: DenialsOf(p.Refused),
	}

	for _, k := range p.Keys {
		r.List.Keys = append(r.List.Keys, keyring.HeldKey{ID: k.Id, State: keyStates.domain(k.State)})
	}
	for _, n := range p.Nodes {
		r.List.Nodes = append(r.List.Nodes, keyring.HeldNode{ID: n.Id, State: nodeStates.domain(n.State)})
	}

	if f := p.Founding; f != nil {
		r.Founding = &keyring.SignedRestoration{Statement: *StatementOf(f.Statement), By: f.By,
			Signature: f.Signature}
	}
	return r
}

// StatementProto converts a restoration statement to its protobuf form.
func StatementProto(s *keyring.RestorationStatement) *iapmeshv1.RestorationStatement {
	return &iapmeshv1.RestorationStatement{
		MeshId: s.Mesh, Kind: restorationKinds.proto(s.Kind), OldEpoch: s.OldEpoch, NewEpoch: s.NewEpoch,
		Digest:           s.Digest,
		SnapshotRevision: RevisionProto(s.SnapshotRevision), SnapshotTime: Stamp(s.SnapshotTime),
		Time: Stamp(s.Time), Nonce: s.Nonce, Carrier: s.SeedNode, DryRun: s.DryRun,
	}
}

// StatementOf is the inverse of StatementProto. It returns the zero statement if p is nil.
func StatementOf(p *iapmeshv1.RestorationStatement) *keyring.RestorationStatement {
	if p == nil {
		return &keyring.RestorationStatement{}
	}
	return &keyring.RestorationStatement{
		Mesh: p.MeshId, Kind: restorationKinds.domain(p.Kind), OldEpoch: p.OldEpoch, NewEpoch: p.NewEpoch,
		Digest:           p.Digest,
		SnapshotRevision: RevisionOf(p.SnapshotRevision), SnapshotTime: Time(p.SnapshotTime), Time: Time(p.Time),
		Nonce: p.Nonce, SeedNode: p.Carrier, DryRun: p.DryRun,
	}
}

// DenialsProto converts denials to their protobuf form.
func DenialsProto(ds []keyring.Denial) []*iapmeshv1.Denial {
	out := make([]*iapmeshv1.Denial, 0, len(ds))
	for _, d := range ds {
		out = append(out, &iapmeshv1.Denial{
			Kind: string(d.Kind), Value: d.Value, State: d.State, Block: d.Block, Reason: d.Reason, By: d.By,
			At: Stamp(d.At), Source: d.Source, Addresses: BlockedAddressesProto(d.Addresses),
		})
	}
	return out
}

// DenialsOf is the inverse of DenialsProto.
func DenialsOf(ps []*iapmeshv1.Denial) []keyring.Denial {
	out := make([]keyring.Denial, 0, len(ps))
	for _, p := range ps {
		out = append(out, keyring.Denial{
			Kind: keyring.DenialKind(p.GetKind()), Value: p.GetValue(), State: p.GetState(), Block: p.GetBlock(),
			Reason: p.GetReason(), By: p.GetBy(),
			At: Time(p.GetAt()), Source: p.GetSource(), Addresses: BlockedAddressesOf(p.GetValue(), p.GetAddresses()),
		})
	}
	return out
}

// restoration applies the meta/restoration record. An undecodable record fails closed: it is treated as a
// restore that never finishes.
func (b *builder) restoration(e store.Entry) error {
	b.contents.Restoration = nil
	if e.Deleted {
		return nil
	}
	var p iapmeshv1.Restoration
	if err := decode(e, &p); err != nil {
		b.contents.Restoration = &keyring.Restoration{Phase: keyring.RestorationRunning}
		return err
	}
	b.contents.Restoration = RestorationOf(&p)
	return nil
}

// Build returns the view of a complete state, such as a snapshot. It returns Internal if a record is not
// understood or the manifest does not compile, together with a view of the parts that it understood.
func Build(entries []store.Entry, at store.Revision) (*View, error) {
	var b builder
	v := b.apply(store.Change{Revision: at, Reset: true, Entries: entries})
	if b.formatErr != nil {
		return v, fault.Wrap(fault.Internal, b.formatErr)
	}
	if p := v.Problem; p != nil && p.Cause == CauseFeature {
		return v, fault.New(fault.Internal, "a newer iapmesh wrote it: %w", p.Err)
	}
	if problems := b.takeProblems(); len(problems) > 0 {
		return v, fault.New(fault.Internal, "%d records cannot be decoded; first error: %w", len(problems),
			problems[0])
	}
	if b.configErr != nil {
		return v, fault.New(fault.Internal, "configuration: %w", b.configErr)
	}
	return v, nil
}

// maxPart is the maximum number of snapshot bytes per message, unless a single record is larger. It is below
// every message size limit along the path.
const maxPart = 1 << 20

// SendEntries passes a snapshot's records to send, in messages of at most 1 MiB.
func SendEntries(entries []store.Entry, send func(*iapmeshv1.SnapshotEntries) error) error {
	part, size := &iapmeshv1.SnapshotEntries{}, 0
	for _, e := range entries {
		n := len(e.Key) + len(e.Value)
		if size > 0 && size+n > maxPart {
			if err := send(part); err != nil {
				return err
			}
			part, size = &iapmeshv1.SnapshotEntries{}, 0
		}
		size += n
		part.Entries = append(part.Entries, &iapmeshv1.Entry{Key: e.Key, Value: e.Value,
			Revision: RevisionProto(e.Revision)})
	}
	if len(part.Entries) == 0 {
		return nil
	}
	return send(part)
}
