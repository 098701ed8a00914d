package keyring

import (
	"cmp"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// RestorationKind identifies the source from which the replicated state was restored.
type RestorationKind string

// The kinds of restore.
const (
	RestoreSnapshot RestorationKind = "restore" // from a snapshot
	// RestoreSurvivor restores from a surviving control node's state after quorum was permanently lost.
	RestoreSurvivor RestorationKind = "recover"
)

// RestorationPhase is the progress of a restore.
type RestorationPhase string

// The phases of a restore. Until the restore is confirmed, the mesh rejects all sign-ins, joins and sessions.
const (
	RestorationRunning   RestorationPhase = "restoring"
	RestorationAwaiting  RestorationPhase = "awaiting_confirmation"
	RestorationConfirmed RestorationPhase = "confirmed"
)

// RestorationStatement is the statement that an administrator signs to start a restore. It authorizes one
// specific snapshot to replace one epoch of one mesh.
type RestorationStatement struct {
	Mesh             string
	Kind             RestorationKind
	OldEpoch         uint64
	NewEpoch         uint64
	Digest           []byte            // SHA-256 of the snapshot file or of the survivor's state
	SnapshotRevision revision.Revision // revision of the state being restored
	SnapshotTime     time.Time         // when the snapshot was taken
	Time             time.Time
	Nonce            []byte // 16 random bytes
	// SeedNode is the ID of the control node that starts a new replication history. If empty, the mesh
	// continues its existing history.
	SeedNode string
	DryRun   bool // only preview the result; the signature cannot authorize a real restore
}

// Message returns the bytes to sign: a domain separator followed by the length-prefixed fields. A dry run
// uses a different domain separator.
func (s *RestorationStatement) Message() []byte {
	out := []byte("iapmesh/restoration/v1")
	if s.DryRun {
		out = []byte("iapmesh/restoration-dry-run/v1")
	}
	for _, field := range [][]byte{
		[]byte(s.Mesh), []byte(s.Kind), number(s.OldEpoch), number(s.NewEpoch), s.Digest,
		number(s.SnapshotRevision.Epoch), number(s.SnapshotRevision.Index),
		number(uint64(s.SnapshotTime.UnixMilli())), number(uint64(s.Time.UnixMilli())), s.Nonce, []byte(s.SeedNode),
	} {
		out = binary.BigEndian.AppendUint32(out, uint32(len(field)))
		out = append(out, field...)
	}
	return out
}

func number(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// RestorationSkew is the maximum difference, in either direction, between a statement's time and the time at
// which the restore starts.
const RestorationSkew = 15 * time.Minute

// Verify checks that the statement authorizes a restore of the given mesh from epoch old, and that the given
// administrator signed it. Errors are Invalid, Conflict or Denied.
func (s *RestorationStatement) Verify(
	mesh string, old uint64, by *Admin, signature []byte, now time.Time,
) error {
	switch {
	case len(s.Digest) != sha256.Size || len(s.Nonce) != 16:
		return fault.New(fault.Invalid, "restore: the digest is %d bytes and the nonce %d, expected %d and 16",
			len(s.Digest), len(s.Nonce), sha256.Size)
	case s.Kind != RestoreSnapshot && s.Kind != RestoreSurvivor:
		return fault.New(fault.Invalid, "restore: unknown kind %.40q", string(s.Kind))
	case s.Mesh != mesh:
		return fault.New(fault.Conflict, "restore: the snapshot belongs to mesh %.80q, but this is mesh %s", s.Mesh,
			mesh)
	case s.OldEpoch != old || s.NewEpoch <= old:
		return fault.New(fault.Conflict, "restore: the administrator signed epoch %d after %d, but the mesh is "+
			"in epoch %d: restore again",
			s.NewEpoch, s.OldEpoch, old)
	}
	return s.VerifySigner(by, signature, now)
}

// VerifySigner returns Denied unless the signature is valid and recent, and the signing administrator is
// currently allowed to start a restore.
func (s *RestorationStatement) VerifySigner(by *Admin, signature []byte, now time.Time) error {
	if by == nil {
		return fault.New(fault.Denied, "restore: the mesh does not know the administrator who signed it")
	}
	if err := by.MayRestore(now); err != nil {
		return err
	}
	if d := now.Sub(s.Time); d > RestorationSkew || d < -RestorationSkew {
		return fault.New(fault.Denied, "restore: it was signed at %s, more than %v from now: check the clocks, "+
			"and restore again", phrase.Time(s.Time),
			RestorationSkew)
	}
	return s.VerifySignature(by.PublicKey, signature)
}

// VerifySignature returns Denied unless signature is a valid signature of the statement by pub.
func (s *RestorationStatement) VerifySignature(pub ed25519.PublicKey, signature []byte) error {
	if len(pub) != ed25519.PublicKeySize || !ed25519.Verify(pub, s.Message(), signature) {
		return fault.New(fault.Denied, "restore: the administrator's signature is not valid")
	}
	return nil
}

// MaxReportedDenials is the maximum size in bytes of the denials that a node reports in one call.
const MaxReportedDenials = MaxJoinBody

func denialReportMessage(ekm [32]byte, body []byte) ([]byte, error) {
	if len(body) == 0 || len(body) > MaxReportedDenials || ekm == [32]byte{} {
		return nil, fault.New(fault.Invalid,
			"report denials: the report has %d bytes, expected 1 to %d, on a connection that exports "+
				"keying material", len(body),
			MaxReportedDenials)
	}
	digest := JoinDigest(ekm, body)
	return append([]byte("iapmesh/denial-report/v1"), digest[:]...), nil
}

// SignDenialReport signs a node's report of the denials that it knows about, using the node key. The
// signature is bound to the TLS connection by ekm, the connection's exported keying material.
func SignDenialReport(priv ed25519.PrivateKey, ekm [32]byte, body []byte) ([]byte, error) {
	message, err := denialReportMessage(ekm, body)
	if err != nil {
		return nil, err
	}
	return ed25519.Sign(priv, message), nil
}

// VerifyDenialReport verifies a signature from SignDenialReport. It returns Denied if the node did not sign
// the report for this connection.
func VerifyDenialReport(pub ed25519.PublicKey, ekm [32]byte, body, signature []byte) error {
	message, err := denialReportMessage(ekm, body)
	if err != nil {
		return err
	}
	if len(pub) != ed25519.PublicKeySize || !ed25519.Verify(pub, message, signature) {
		return fault.New(fault.Denied, "report denials: the signature is not from this node, or is for another "+
			"connection")
	}
	return nil
}

// Denials returns the revocations, quarantines and blocks in the state, most severe first. It omits session
// revocations, because a restore invalidates all earlier sessions anyway.
func (c *Contents) Denials() []Denial {
	var out []Denial
	for _, k := range c.Keys {
		if k.State == KeyRevoked {
			out = append(out, Denial{Kind: DenyKey, Value: k.ID, Reason: k.Reason, At: k.RevokedAt})
		}
	}
	for _, n := range c.Nodes {
		if n.State == NodeRevoked || n.State == NodeQuarantined {
			out = append(out, Denial{Kind: DenyNode, Value: n.ID, State: string(n.State), Reason: n.Reason,
				At: n.StateSince})
		}
	}
	for _, a := range c.Admins {
		if !a.RevokedAt.IsZero() {
			out = append(out, Denial{Kind: DenyAdmin, Value: a.ID, Reason: a.Reason, At: a.RevokedAt})
		}
	}
	for _, k := range c.SigningKeys {
		if k.State == SigningRevoked {
			out = append(out, Denial{Kind: DenySigningKey, Value: k.KID, Reason: k.Reason, At: k.StateSince})
		}
	}

	for _, r := range c.Revocations[RevokeSubject] {
		out = append(out, Denial{Kind: DenySubject, Value: r.Value, Block: r.Block, Reason: r.Reason, By: r.By,
			At: r.At, Addresses: r.blockedAddresses()})
	}
	for _, r := range c.Revocations[RevokeDevice] {
		out = append(out, Denial{Kind: DenyDevice, Value: r.Value, Block: r.Block, Reason: r.Reason, By: r.By,
			At: r.At})
	}

	rank := func(d Denial) int {
		i := slices.Index([]DenialKind{DenyKey, DenyNode, DenyAdmin, DenySigningKey}, d.Kind)
		switch {
		case i >= 0:
			return i
		case d.Block:
			return 4
		}
		return 5
	}
	slices.SortFunc(out, func(a, b Denial) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)),
			cmp.Compare(a.Value, b.Value))
	})
	return out
}

// Restoration is the record of a restore. Every node denies access until an operator has confirmed the
// restore.
type Restoration struct {
	Statement    RestorationStatement
	By           string // ID of the administrator who signed the statement
	ByName       string
	Signature    []byte
	Phase        RestorationPhase
	SessionsFrom revision.Revision // sessions issued before this revision are permanently invalid
	List         RestoreList       // keys and nodes that are released when the restore is confirmed
	Kept         []string          // control nodes that remained trusted
	// Refused lists the denials that remain in effect even though the snapshot does not contain them. It may be
	// truncated to fit in the record.
	Refused     []Denial
	Confirmed   []byte // digest of the list that an operator confirmed; empty before confirmation
	ConfirmedBy string
	Except      []string // keys and nodes that the operator excluded from the confirmation
	// Founding is the most recent restore into a new storage engine, if one preceded this restore. A node that
	// missed both restores needs it in order to trust the new control node.
	Founding *SignedRestoration
}

// SignedRestoration is a restore statement with an administrator's signature.
type SignedRestoration struct {
	Statement RestorationStatement
	By        string // ID of the administrator who signed
	Signature []byte
}

// RestoreList is the list that an operator approves by confirming a restore. The listed keys and nodes stay
// suspended or quarantined until then.
type RestoreList struct {
	Keys   []HeldKey
	Nodes  []HeldNode
	Admins []string // IDs of the administrators who are not revoked
}

// HeldKey is a provisioning key suspended by a restore, and the state it returns to on confirmation.
type HeldKey struct {
	ID    string
	State KeyState
}

// HeldNode is a node quarantined by a restore, and the state it returns to on confirmation.
type HeldNode struct {
	ID    string
	State NodeState
}

// Reason returns the reason recorded on keys and nodes that are held back until the restore is confirmed.
func (r *Restoration) Reason() string {
	return fmt.Sprint(wording.RestoredUnder, r.Statement.NewEpoch, wording.MustConfirm)
}

// isHold reports whether the denial is only a quarantine or suspension that a restore imposed while awaiting
// confirmation. No administrator ordered it, so it must not outlast the confirmation.
func (d *Denial) isHold() bool {
	held := d.State == string(NodeQuarantined) || d.State == string(KeySuspended)
	return held && wording.IsRestoreHold(d.Reason)
}

// Unlisted returns the reason recorded on keys, nodes and administrators that are missing from the snapshot.
// Confirming the restore does not release them.
func (r *Restoration) Unlisted() string {
	return fmt.Sprintf("not in the snapshot that was restored under epoch %d", r.Statement.NewEpoch)
}

// HeldByRestore returns the reason recorded on keys and nodes that the operator excluded when confirming the
// restore.
func (r *Restoration) HeldByRestore() string {
	return fmt.Sprintf("held back when the restoration under epoch %d was confirmed", r.Statement.NewEpoch)
}

// wouldRelease reports whether confirming the restore would release the node from quarantine.
func (r *Restoration) wouldRelease(n *Node) bool {
	return r != nil && n.State == NodeQuarantined && n.Reason == r.Reason()
}

// Keep converts a quarantine imposed by the restore into a regular quarantine, which confirming the restore
// does not lift. Any other node is returned unchanged.
func (r *Restoration) Keep(n Node, reason string, now time.Time) (Node, error) {
	if !r.wouldRelease(&n) {
		return n, nil
	}
	return n.toChecked(NodeQuarantined,
		cmp.Or(reason, "quarantined by an operator before the restoration was confirmed"), now)
}

// Pending returns the entries of r.List that are still held back in c, along with all of c's unrevoked
// administrators.
func (r *Restoration) Pending(c *Contents) RestoreList {
	var out RestoreList
	for _, h := range r.List.Keys {
		if k := c.Keys[h.ID]; k != nil && k.State == KeySuspended && k.Reason == r.Reason() {
			out.Keys = append(out.Keys, h)
		}
	}
	for _, h := range r.List.Nodes {
		if n := c.Nodes[h.ID]; n != nil && r.wouldRelease(n) {
			out.Nodes = append(out.Nodes, h)
		}
	}

	for id, a := range c.Admins {
		if a.RevokedAt.IsZero() {
			out.Admins = append(out.Admins, id)
		}
	}
	slices.Sort(out.Admins)
	return out
}

// Unheld returns the state without the suspensions and quarantines that an unconfirmed restore imposed. A
// second restore starts from this state and then imposes its own.
func (c *Contents) Unheld() *Contents {
	r := c.Unconfirmed()
	if r == nil {
		return c
	}

	out := *c
	out.Keys, out.Nodes = maps.Clone(c.Keys), maps.Clone(c.Nodes)
	pending := r.Pending(c)
	for _, h := range pending.Keys {
		k := *c.Keys[h.ID]
		k.State, k.Reason = h.State, ""
		out.Keys[h.ID] = &k
	}

	for _, h := range pending.Nodes {
		n := *c.Nodes[h.ID]
		n.State, n.Reason = h.State, ""
		out.Nodes[h.ID] = &n
	}
	return &out
}

// Digest returns the hash that an operator confirms. It covers this restore's statement and the exact items
// in l.
func (r *Restoration) Digest(l RestoreList) []byte {
	h := sha256.New()
	write := func(kind, id, state string) {
		for _, s := range []string{kind, id, state} {
			_ = binary.Write(h, binary.BigEndian, uint32(len(s))) // writing to a hash never fails
			h.Write([]byte(s))
		}
	}

	h.Write([]byte("iapmesh/restoration-list/v1"))
	h.Write(r.Statement.Message())
	for _, k := range l.Keys {
		write("key", k.ID, string(k.State))
	}
	for _, n := range l.Nodes {
		write("node", n.ID, string(n.State))
	}
	for _, a := range l.Admins {
		write("admin", a, "")
	}
	return h.Sum(nil)
}

// Unconfirmed returns the restore that is awaiting an administrator's confirmation, or nil if there is none.
func (c *Contents) Unconfirmed() *Restoration {
	if r := c.Restoration; r != nil && r.Phase != RestorationConfirmed {
		return r
	}
	return nil
}

// Errors returned by Contents.Closed.
var (
	ErrAwaitsConfirmation = errors.New(
		"the mesh was restored, and an administrator must check it: iapmesh get restore, then iapmesh confirm")
	ErrRestoring = errors.New("the mesh is being restored")
)

// Closed returns an Unavailable error while a restore is running or awaiting confirmation. During that time,
// sign-ins, joins and sessions must be rejected.
func (c *Contents) Closed() error {
	r := c.Unconfirmed()
	switch {
	case r == nil:
		return nil
	case r.Phase == RestorationAwaiting:
		return fault.WithCode(fault.Wrap(fault.Unavailable, ErrAwaitsConfirmation), diag.ErrorRestoreUnconfirmed)
	}
	return fault.Wrap(fault.Unavailable, ErrRestoring)
}

// Fenced reports whether a session issued at revision minted is invalid because it predates the latest
// restore or that restore's confirmation.
func (c *Contents) Fenced(minted revision.Revision) bool {
	return c.Restoration != nil && (c.Restoration.Phase != RestorationConfirmed ||
		minted.Before(c.Restoration.SessionsFrom))
}

// ReleaseHeldKey returns a key suspended by a restore to the state recorded in h. If the key has expired in
// the meantime, it becomes expired.
func ReleaseHeldKey(k Key, h HeldKey, r *Restoration, now time.Time) (Key, error) {
	if k.ID != h.ID || k.State != KeySuspended || k.Reason != r.Reason() || !admits(h.State) {
		return k, keyConflict(&k, "release after a restoration")
	}
	k.State, k.Reason = h.State, ""
	k, _ = SweepKey(k, now)
	return k, nil
}

// ReleaseHeldNode returns a node quarantined by a restore to the state recorded in h.
func ReleaseHeldNode(n Node, h HeldNode, r *Restoration, now time.Time) (Node, error) {
	if n.ID != h.ID || n.State != NodeQuarantined || n.Reason != r.Reason() ||
		!(&Node{State: h.State}).Trusted() {
		return n, nodeConflict(&n, "release after a restoration")
	}
	return n.to(h.State, "", now), nil
}

func admits(s KeyState) bool { return s == KeyActive || s == KeyPending || s == KeyRetiring }

// KeyGrantsAccess reports whether a change to a key grants access that the key did not grant before. before
// is nil for a new key. A new key without a predecessor does not count, because a current administrator
// issued it and it revives no earlier access.
func KeyGrantsAccess(before, after *Key) bool {
	if before == nil {
		return after.accepts() && after.Predecessor != ""
	}
	return after.accepts() && !before.accepts()
}

// accepts reports whether the key admits nodes or services, now or at a later time, without needing an
// approval or the completion of a rotation.
func (k *Key) accepts() bool { return admits(k.State) && !k.AwaitsApproval() && !k.Proposed() }

// NodeGrantsAccess reports whether a change to a node makes it trusted, binds it to another key, or gives it
// an additional role. before is nil for a new node.
func NodeGrantsAccess(before, after *Node) bool {
	if before == nil {
		return after.Trusted()
	}
	return after.Trusted() && !before.Trusted() || after.BoundKey != before.BoundKey ||
		len(after.Roles) > len(before.Roles)
}
