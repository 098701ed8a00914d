package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// denialSet holds the denials derived from audit records, keyed by kind and value.
type denialSet map[string]keyring.Denial

// deny adds a denial. A reversible denial never replaces a permanent revocation.
func (m denialSet) deny(d keyring.Denial) {
	id := string(d.Kind) + " " + d.Value
	if have, known := m[id]; d.Value == "" || known && have.State == "" && d.State != "" {
		return
	}
	m[id] = d
}

func (m denialSet) lift(kind keyring.DenialKind, value string) { delete(m, string(kind)+" "+value) }

// end removes a reversible denial if it has the given state.
func (m denialSet) end(kind keyring.DenialKind, value, state string) {
	if m[string(kind)+" "+value].State == state {
		m.lift(kind, value)
	}
}

// TakesBack reports whether an action lifts a denial.
func TakesBack(action string) bool {
	return slices.Contains([]string{"revocation.lift", "key.resume", "node.release"}, action)
}

// apply updates the set from one record. Records must be applied in the order in which they were written.
//
// Revocations that only ended sessions are ignored, because a restore invalidates all earlier sessions
// anyway, and every sign-out leaves such a record. Service revocations and forced reauthentications are kept,
// because a service's tokens and a user's session at the identity provider can predate the restore.
func (m denialSet) apply(r audit.Record) {
	d := audit.Complete(&r).Detail
	denial := keyring.Denial{Value: d["value"], Reason: d["reason"], By: r.Actor.Subject, At: r.Time,
		Source: keyring.FromAuditLog}
	as := func(kind keyring.DenialKind, value string) keyring.Denial {
		out := denial
		out.Kind, out.Value = kind, value
		return out
	}

	switch d["action"] {
	case "revoke.user":
		out := as(keyring.DenySubject, d["value"])
		before := m[string(out.Kind)+" "+out.Value]
		out.Block = d["block"] == "yes" || before.Block // a block stays until it is lifted
		var addresses []keyring.BlockedAddress
		_ = json.Unmarshal([]byte(d["addresses"]), &addresses) // on error, the account itself is still blocked
		out.Addresses = before.Addresses.With(out.Value, addresses...)
		if out.Block || d["reauthenticate"] == "yes" || strings.HasPrefix(out.Value, identity.ServiceProvider+"/") {
			m.deny(out)
		}
	case "revoke.device":
		if d["block"] == "yes" {
			out := as(keyring.DenyDevice, d["value"])
			out.Block = true
			m.deny(out)
		}
	case "revoke.node":
		m.deny(as(keyring.DenyNode, d["value"]))
	case "revoke.signing_key":
		m.deny(as(keyring.DenySigningKey, d["value"]))
	case "key.revoke":
		m.deny(as(keyring.DenyKey, d["key"]))
		m.cascade(as, d)
	case "key.suspend", "key.resume", "key.rotate", "key.approve", "key.close-proposal":
		m.key(as, d)
	case "node.quarantine", "node.release", "node.remove", "node.leave", "node.left":
		m.node(as, d)
	case "snapshot.confirm":
		m.heldByRestore(as, d)
	case "admin.revoke":
		m.deny(as(keyring.DenyAdmin, d["id"]))
	case "revocation.lift":
		kind := keyring.DenySubject
		switch keyring.RevocationKind(d["kind"]) {
		case keyring.RevokeDevice:
			kind = keyring.DenyDevice
			m.lift(kind, d["value"])
		case keyring.RevokeSubject:
			m.lift(kind, d["value"])
		case keyring.RevokeSession:
		}
		if d["unblocked"] == "yes" { // unblocking does not undo the block's revocation
			m.deny(as(kind, d["value"]))
		}
	}
}

// key applies an action on a key other than revocation. A rotated key is treated as suspended, because any
// remaining grace period is too short to be worth tracking.
func (m denialSet) key(as func(keyring.DenialKind, string) keyring.Denial, d map[string]string) {
	out := as(keyring.DenyKey, d["key"])
	out.State = string(keyring.KeySuspended)
	rotated := wording.IsRotation(m[string(out.Kind)+" "+out.Value].Reason)

	switch d["action"] {
	case "key.suspend":
		if rotated {
			return
		}
	case "key.resume":
		// Resuming a key does not undo its rotation.
		if !rotated || d["state"] != string(keyring.KeyRetiring) && d["state"] != string(keyring.KeyRetired) {
			m.end(keyring.DenyKey, out.Value, out.State)
		}
		return
	case "key.close-proposal":
		out.State = ""
	case "key.rotate":
		if d["state"] == string(keyring.KeyPending) { // the successor still needs approval
			return
		}
		out.Reason = wording.RotatedTo + d["successor"]
	case "key.approve":
		out.Value, out.Reason = d["predecessor"], wording.RotatedTo+d["key"]
	}
	m.deny(out)
}

// node updates the set from an audit record, with details d, of a node being quarantined, released or
// removed, or leaving the mesh. A release ends the node's quarantine; the other events add a denial for the
// node. Revocations are handled separately.
func (m denialSet) node(as func(keyring.DenialKind, string) keyring.Denial, d map[string]string) {
	out := as(keyring.DenyNode, d["node"])
	switch d["action"] {
	case "node.quarantine":
		out.State = string(keyring.NodeQuarantined)
	case "node.remove", "node.leave", "node.left":
		out.State = string(keyring.NodeLeft)
	case "node.release":
		m.end(keyring.DenyNode, out.Value, string(keyring.NodeQuarantined))
		return
	}
	m.deny(out)
}

// heldByRestore denies the keys and nodes that an administrator excluded when confirming a restore.
func (m denialSet) heldByRestore(as func(keyring.DenialKind, string) keyring.Denial, d map[string]string) {
	for _, id := range strings.Fields(d["except"]) {
		out := as(keyring.DenyKey, id)
		out.State, out.Reason = string(keyring.KeySuspended), keyname.Excluded
		if strings.HasPrefix(id, "n-") {
			out.Kind, out.State = keyring.DenyNode, string(keyring.NodeQuarantined)
		}
		m.deny(out)
	}
}

// cascade applies the effect of a key's revocation on the key's nodes.
func (m denialSet) cascade(as func(keyring.DenialKind, string) keyring.Denial, d map[string]string) {
	for _, node := range strings.Fields(d["nodes"]) {
		out := as(keyring.DenyNode, node)
		out.Reason = "key " + d["key"] + " revoked"
		switch keyring.Cascade(d["cascade"]) {
		case keyring.CascadeKill:
		case keyring.CascadeQuarantine:
			out.State = string(keyring.NodeQuarantined)
		default:
			continue
		}
		m.deny(out)
	}
}

// Writers maps the ID of each known node to whether it is a control node.
type Writers map[string]bool

// FromRecords returns the denials that are still in force according to the records, which may be in any
// order.
//
// Only control nodes write such records, so records from other known nodes are ignored as forgeries. An
// unknown node may add denials but not lift them. The same applies to a node that has since been removed,
// because it can deliver its audit log after its removal and choose its own timestamps.
func FromRecords(records []audit.Record, by Writers) []keyring.Denial {
	records = inCommitOrder(records)
	denied, m := denialSet{}, denialSet{}
	for _, r := range records {
		if control, known := by[r.Node]; (control || !known) && !TakesBack(r.Detail["action"]) {
			denied.apply(r)
		}
	}

	for _, r := range records {
		control, known := by[r.Node]
		_, revokedAt := denied[string(keyring.DenyNode)+" "+r.Node]
		if known && !control || (!known || revokedAt) && TakesBack(r.Detail["action"]) {
			continue
		}
		m.apply(r)
	}

	return slices.SortedFunc(maps.Values(m), func(a, b keyring.Denial) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Value, b.Value))
	})
}

const (
	// searchBack is how long before the snapshot's time the audit log search starts. Revisions then determine
	// which of the records are used.
	searchBack = 24 * time.Hour
	// auditLogSkew is the margin before the snapshot's time within which a record is included regardless of its
	// revision. It is needed because older releases did not record revisions.
	auditLogSkew = 5 * time.Minute
)

// AuditLog specifies where to read audit records, and which records to use.
type AuditLog struct {
	Aggregators map[string]string // mesh addresses by node ID
	Within      time.Duration     // total timeout for querying the aggregators; 0 for none
	// Store, if set, is the store directory of a stopped aggregator on this machine.
	Store    string
	Since    time.Time         // when the snapshot was taken
	Revision revision.Revision // the snapshot's revision; if zero, only Since selects records
	Writers  Writers
}

// lacks reports whether the snapshot may lack the commit that a record describes.
func (t AuditLog) lacks(r audit.Record) bool {
	return !t.Revision.IsZero() && t.Revision.Before(commitOf(r)) || !r.Time.Before(t.Since.Add(-auditLogSkew))
}

// searchFrom returns the time from which to read records. It allows for a snapshot whose time is wrongly in
// the future.
func (t AuditLog) searchFrom() time.Time {
	if now := time.Now(); t.Since.After(now) {
		return now.Add(-searchBack)
	}
	return t.Since.Add(-searchBack)
}

// Reported returns the denials found in the audit logs. It skips aggregators that do not respond, and uses
// whatever it can read from a corrupt store. Those failures are returned in errs.
func Reported(ctx context.Context, client *profile.Client, t AuditLog) (out []keyring.Denial, errs error) {
	var records []audit.Record
	take := func(node string, r audit.Record) {
		r.Node = node // trust the sender that the aggregator authenticated, not the record
		if t.lacks(r) {
			records = append(records, r)
		}
	}

	from, kinds := t.searchFrom(), []audit.Kind{audit.KindRevocation, audit.KindAdmin,
		audit.KindRotation}
	queryCtx := ctx
	if t.Within > 0 {
		var cancel context.CancelFunc
		queryCtx, cancel = context.WithTimeout(ctx, t.Within)
		defer cancel()
	}

	decode := func(resp *iapmeshv1.QueryResponse) error {
		if r, err := audit.Decode(resp.Record); err == nil { // skip records that cannot be decoded
			node, _, _ := strings.Cut(resp.Id, "/")
			take(node, r)
		}
		return nil
	}

	for _, node := range slices.Sorted(maps.Keys(t.Aggregators)) {
		for _, kind := range kinds {
			query := auditread.QueryCall(
				&iapmeshv1.QueryRequest{Kind: string(kind), From: timestamppb.New(from)}, decode)
			errs = errors.Join(errs, client.CallNode(queryCtx, node, t.Aggregators[node], query))
		}
	}

	if t.Store != "" {
		for _, kind := range kinds {
			for e, err := range collect.ReadStore(ctx, t.Store, collect.Filter{Kind: kind, From: from}) {
				if err != nil {
					errs = errors.Join(errs, err)
					continue
				}
				take(e.ID.Node, e.Record)
			}
		}
	}
	return FromRecords(records, t.Writers), errs
}
