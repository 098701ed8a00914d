package provision

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// keyBatch bounds how many provisioning keys one commit changes.
	keyBatch = 20
	// cascadeBatch bounds how many nodes, each with its signing keys, go with one commit.
	cascadeBatch = 20
)

// coveredKeys returns the keys that an id or a name covers, as they are committed: the transaction's view
// would also show signed denials. A call that needs several commits passes the result of its first commit as
// earlier, because from then on the name can be given to a new key.
func (s *Service) coveredKeys(t *txn.Tx, idOrName string, earlier []*keyring.Key) ([]*keyring.Key, error) {
	all := s.Source.Followed().Keyring.Keys
	if earlier == nil {
		return keyname.Covered(all, idOrName, t.Now)
	}

	var keys []*keyring.Key
	for _, k := range earlier {
		keys = append(keys, cmp.Or(all[k.ID], k))
	}
	return keys, nil
}

// keyRevocation is what the revocation of one key changes.
type keyRevocation struct {
	key         keyring.Key // as it is afterwards
	keyChanges  bool
	nodes       []keyring.Node
	sessionKeys []*keyring.SigningKey // of nodes that have left: see keyring.Snapshot.LeftBehind
}

func (r *keyRevocation) empty() bool { return !r.keyChanges && len(r.nodes)+len(r.sessionKeys) == 0 }

// keyRevocations has an entry for each key that a request covers, in the order of keyname.Covered.
type keyRevocations []keyRevocation

func (all keyRevocations) keys() (keys []*keyring.Key) {
	for i := range all {
		keys = append(keys, &all[i].key)
	}
	return keys
}

func (all keyRevocations) nodes() (nodes []keyring.Node) {
	for _, r := range all {
		nodes = append(nodes, r.nodes...)
	}
	return nodes
}

func (all keyRevocations) sessionKeys() (keys []*keyring.SigningKey) {
	for _, r := range all {
		keys = append(keys, r.sessionKeys...)
	}
	return keys
}

// keyRevoker carries out one request to revoke keys.
type keyRevoker struct {
	*Service
	by   string
	req  *iapmeshv1.RevokeKeyRequest
	done keyRevocations // what is committed so far; nil before the first commit
}

// RevokeKey revokes the key with an id, or all keys that a name covers, and returns the current one. As the
// cascade says, it also stops the nodes that joined with them, and revokes the session keys of nodes that
// have left. Many keys or nodes need several commits: if one fails, the same call continues where it ended.
// If everything is revoked already, nothing changes and nothing is recorded.
func (s *Service) RevokeKey(
	ctx context.Context, by string, req *iapmeshv1.RevokeKeyRequest,
) (*keyring.Key, []keyring.Node, revision.Revision, error) {
	done, at, err := s.revokeKeys(ctx, by, req)
	if err != nil {
		return nil, done.nodes(), at, err
	}
	return &done[0].key, done.nodes(), at, nil
}

// revokeKeys is RevokeKey, and returns what has happened to each key.
func (s *Service) revokeKeys(
	ctx context.Context, by string, req *iapmeshv1.RevokeKeyRequest,
) (_ keyRevocations, at revision.Revision, err error) {
	r := &keyRevoker{Service: s, by: by, req: req}
	for first := 0; err == nil && (r.done == nil || first < len(r.done)); first += keyBatch {
		at, err = r.revokeBatch(ctx, first)
	}

	if err != nil && r.done != nil {
		err = fmt.Errorf("key %s and %d of its nodes were revoked, but the rest were not: run the "+
			"command again: %w",
			r.done[0].key.ID, len(r.done.nodes()), err)
	}
	return r.done, at, err
}

// revokeBatch revokes keyBatch of the covered keys, starting at the index first, with their nodes.
func (r *keyRevoker) revokeBatch(ctx context.Context, first int) (at revision.Revision, err error) {
	series := r.Series()
	defer series.End(ctx)

	for more := true; more; {
		var done keyRevocations
		at, err = series.Act(ctx, "revoke key", func(t *txn.Tx) error {
			plan, err := r.plan(t)
			if err != nil {
				return err
			}
			if err := r.mayCascade(t, nodeIDs(plan.nodes())); err != nil {
				return err
			}

			done = make(keyRevocations, len(plan))
			copy(done, r.done)
			for i := range plan {
				done[i].key = plan[i].key
			}

			end := min(first+keyBatch, len(plan))
			more, err = writeRevocations(t, plan[first:end], done[first:end])
			if t.Writes() > 0 {
				r.record(t, done[first:end])
			}
			return err
		})
		if err != nil {
			return at, err
		}
		r.done = done
	}
	return at, nil
}

func (r *keyRevoker) cascade() keyring.Cascade {
	return cmp.Or(state.CascadeOf(r.req.Cascade), keyring.CascadeKeep)
}

// plan returns what is left to do.
func (r *keyRevoker) plan(t *txn.Tx) (keyRevocations, error) {
	keys, err := r.coveredKeys(t, r.req.Key, r.done.keys())
	if err != nil {
		return nil, err
	}

	under := nodesByKey(t.View.Keyring, keys)
	request := keyring.RevokeRequest{Cascade: r.cascade(), Reason: r.req.Reason, By: r.by, Now: t.Now,
		Unconfirmed: t.View.Keyring.Unconfirmed()}
	plan := make(keyRevocations, len(keys))
	for i, k := range keys {
		p := &plan[i]
		p.key, p.nodes, err = keyring.RevokeKey(*k, under[k.ID], request)
		if fault.Is(err, fault.Conflict) && k.ID != r.req.Key {
			// The key keeps its stronger cascade. That may have been interrupted, so this one applies, too.
			_, p.nodes, err = keyring.RevokeKey(keyring.Key{ID: k.ID}, under[k.ID], request)
		}
		if err != nil {
			return nil, err
		}

		p.keyChanges = p.key.State != k.State || p.key.Cascade != k.Cascade
		if request.Cascade == keyring.CascadeQuarantine {
			p.sessionKeys = sessionKeysOfDeparted(t.View.Keyring, under[k.ID])
		}
	}
	return plan, nil
}

// nodesByKey is keyring.Snapshot.NodesUnder for many keys, and lists each node once. It prefers the key to
// which a node is bound, so running nodes are stopped with the first batch of keys.
func nodesByKey(s *keyring.Snapshot, keys []*keyring.Key) map[string][]*keyring.Node {
	covered := map[string]bool{}
	for _, k := range keys {
		covered[k.ID] = true
	}

	under := map[string][]*keyring.Node{}
	for n := range s.AllNodes() {
		switch {
		case covered[n.BoundKey]:
			under[n.BoundKey] = append(under[n.BoundKey], n)
		case covered[n.ProvisioningKey]:
			under[n.ProvisioningKey] = append(under[n.ProvisioningKey], n)
		}
	}
	return under
}

// sessionKeysOfDeparted returns the valid session keys of those nodes that have left, sorted by node.
func sessionKeysOfDeparted(s *keyring.Snapshot, nodes []*keyring.Node) (keys []*keyring.SigningKey) {
	for _, n := range nodes {
		if n.State == keyring.NodeLeft {
			keys = append(keys, s.SigningKeysOf(n.ID)...)
		}
	}

	keys = slices.DeleteFunc(keys, func(k *keyring.SigningKey) bool { return !k.Verifies() })
	slices.SortStableFunc(keys, func(a, b *keyring.SigningKey) int { return cmp.Compare(a.Node, b.Node) })
	return keys
}

// writeRevocations writes all keys of a plan and as much of their cascade as the commit has room for, and
// adds what it writes to done.
func writeRevocations(t *txn.Tx, plan, done keyRevocations) (more bool, err error) {
	for i, p := range plan {
		if p.empty() {
			continue
		}
		if _, err := t.Key(p.key.ID); err != nil { // guards it
			return false, err
		}
		t.Put(state.PutKey(&p.key))
		done[i].keyChanges = true
	}

	stopped := 0
	for i, p := range plan {
		for _, n := range runningFirst(t.View, p.nodes) {
			if stopped == cascadeBatch {
				return true, nil
			}
			if fits, err := stopNode(t, &n); err != nil || !fits {
				return true, err
			}
			done[i].nodes = append(done[i].nodes, n)
			stopped++
		}
	}

	for i, p := range plan {
		revoked, more, err := revokeSigningKeys(t, p.sessionKeys, "key "+p.key.ID+" revoked")
		done[i].sessionKeys = append(done[i].sessionKeys, revoked...)
		if err != nil || more {
			return more, err
		}
	}
	return false, nil
}

// stopNode writes a node that a cascade quarantines or revokes, if the commit has room for it.
func stopNode(t *txn.Tx, n *keyring.Node) (fits bool, err error) {
	if t.Writes() >= commitRoom {
		return false, nil
	}

	was, err := t.Node(n.ID) // guards what the cascade was decided on
	if err != nil {
		return false, err
	}
	if n.State == keyring.NodeRevoked {
		if all, err := revokeKnownKeys(t, was); err != nil || !all {
			return false, err
		}
	}

	t.Put(state.PutNode(n))
	return true, revokeSigningKeysOf(t, n.ID, n.Reason)
}

// record gives each key its own audit record, which is the form that a restore of any release reads.
func (r *keyRevoker) record(t *txn.Tx, done keyRevocations) {
	for _, d := range done {
		if d.empty() {
			continue
		}

		detail := map[string]string{"key": d.key.ID, "cascade": string(r.cascade()), "reason": r.req.Reason,
			"nodes": strings.Join(nodeIDs(d.nodes), " ")}
		var kids []string
		for _, k := range d.sessionKeys {
			kids = append(kids, k.KID)
		}
		if len(kids) > 0 {
			detail["session_keys"] = strings.Join(kids, " ")
		}
		t.Record(action.RevokeKey, r.by, detail)
	}
}

// runningFirst orders the nodes of a cascade: those that can still serve must not wait for thousands that
// have left.
func runningFirst(v *state.View, changed []keyring.Node) []keyring.Node {
	next := 0
	for i := range changed {
		if was := v.Keyring.Nodes[changed[i].ID]; was != nil && was.Trusted() {
			changed[next], changed[i] = changed[i], changed[next]
			next++
		}
	}
	return changed
}

// revokeSigningKeys revokes as many of these session keys as the commit has room for, and says whether some
// are left.
func revokeSigningKeys(
	t *txn.Tx, keys []*keyring.SigningKey, reason string,
) (done []*keyring.SigningKey, more bool, err error) {
	for _, k := range keys {
		if t.Writes() >= commitRoom {
			return done, true, nil
		}
		fresh, err := t.SigningKey(k.KID)
		if err != nil {
			return nil, false, err
		}
		if !fresh.Verifies() { // it is over meanwhile
			continue
		}
		revoked, err := keyring.RevokeSigningKey(*fresh, reason, t.Now)
		if err != nil {
			return nil, false, err
		}
		t.Put(state.PutSigningKey(&revoked))
		done = append(done, k)
	}
	return done, false, nil
}
