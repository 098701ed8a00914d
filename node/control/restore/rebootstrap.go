package restore

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/changelog"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Rebootstrap makes a mesh work again whose engine is lost. It begins a new engine with one member: from
// the state of a surviving control node, or from a snapshot with a new control node. The other control
// nodes leave, because their logs belong to another history.
type Rebootstrap struct {
	Entries   []store.Entry // of the survivor or of the snapshot
	Revision  revision.Revision
	Statement keyring.RestorationStatement
	Signature []byte
	Reported  []keyring.Denial
	Now       time.Time

	Survivor  string     // node id; empty: from a snapshot
	FirstNode *FirstNode // from a snapshot: the new control node
}

// FirstNode is a control node that did not exist when the snapshot was taken.
type FirstNode struct {
	Node       *keyring.Node // but for its provisioning key
	OpeningKey seal.SealingKey
	Groups     []*iapmeshv1.RecipientGroupWrap
}

// Rebootstrapped is the state that the new engine begins with.
type Rebootstrapped struct {
	Entries []store.Entry
	Status  *iapmeshv1.RestorationStatus
	view    *state.View
}

// Address is where a node is reached for the mesh; empty if the state does not say.
func (r *Rebootstrapped) Address(node string) string {
	if n := r.view.Keyring.Nodes[node]; n != nil {
		return n.Addresses.Mesh
	}
	return ""
}

// FeaturesInUse lists the features that the state uses.
func (r *Rebootstrapped) FeaturesInUse() []string { return r.view.FeaturesInUse() }

// Chain is what a node presents behind its certificate, DER.
func (r *Rebootstrapped) Chain(leaf *x509.Certificate) [][]byte { return r.view.Keyring.Chain(leaf) }

// Plan makes the first state of the new engine. It refuses what no administrator of that state has signed.
func (r *Rebootstrap) Plan() (*Rebootstrapped, error) {
	view, err := state.Build(r.Entries, r.Revision)
	if err != nil {
		return nil, fault.New(fault.Invalid, "read the remaining state: %w", err)
	}
	before := &view.Keyring.Contents
	var admin *keyring.Admin
	for _, a := range before.Admins {
		if a.RevokedAt.IsZero() && r.Statement.VerifySignature(a.PublicKey, r.Signature) == nil {
			admin = a
		}
	}
	if err := r.Statement.Verify(before.Mesh.ID, r.Revision.Epoch, admin, r.Signature, r.Now); err != nil {
		return nil, err
	}
	seedNode := r.Survivor
	if r.FirstNode != nil {
		seedNode = r.FirstNode.Node.ID
	}
	if r.Statement.SeedNode != seedNode || seedNode == "" {
		return nil, fault.New(fault.Conflict, "signed for control node %q, not for %q", r.Statement.SeedNode,
			seedNode)
	}
	record := &keyring.Restoration{
		Statement: r.Statement, By: admin.ID, ByName: admin.Name, Signature: r.Signature,
		Phase:        keyring.RestorationAwaiting,
		SessionsFrom: revision.Revision{Epoch: r.Statement.NewEpoch},
	}
	facts := keyring.RestoreFacts{Snapshot: before.Unheld(), Denials: r.Reported, Restoration: record,
		ControlLeaves: true, Now: r.Now}
	if r.Survivor != "" {
		if n := before.Nodes[r.Survivor]; n == nil || !n.Trusted() || !n.HasRole(keyring.RoleControl) {
			return nil, fault.New(fault.Denied,
				"node %s is not a trusted control node according to its own state: recover the mesh from another "+
					"control node", r.Survivor)
		}
		record.Kept, facts.Present = []string{r.Survivor}, facts.Snapshot
	}
	plan := keyring.PlanRestore(facts)
	if err := plan.Admins[admin.ID].Check(r.Now); err != nil {
		return nil, fmt.Errorf("you would be locked out afterward: ask another administrator to do this: %w", err)
	}
	record.List, record.Refused = plan.List, clip(plan.Refused)

	out := map[string]store.Entry{}
	for _, e := range changelog.KeepRevision(r.Entries) {
		out[e.Key] = store.Entry{Key: e.Key, Value: e.Value}
	}
	if e, ok := out[state.PathManifest]; ok {
		out[e.Key] = store.Entry{Key: e.Key, Value: withoutOwners(e.Value)}
	}
	delete(out, state.PathLogReach) // it speaks of the old logs
	if !view.HasNameIDDefaults() {  // the new control node has features, which would hide that 0.2 wrote this
		e := state.PutNameIDDefaults(view.NameIDDefaults(r.Now))
		out[e.Key] = e
	}
	for _, e := range recordWrites(before, &plan) {
		out[e.Key] = state.KeepUnknown(out[e.Key], e)
		delete(out, state.ReplacedBy(e.Key))
	}
	if r.FirstNode != nil {
		added, err := r.firstNode(before, &plan.Contents, record)
		if err != nil {
			return nil, err
		}
		for _, e := range added {
			out[e.Key] = state.KeepUnknown(out[e.Key], e)
		}
	}
	e := state.PutRestoration(record)
	out[e.Key] = e
	made := slices.SortedFunc(maps.Values(out),
		func(a, b store.Entry) int { return strings.Compare(a.Key, b.Key) })
	after, err := state.Build(made, revision.Revision{Epoch: r.Statement.NewEpoch, Index: 1})
	if err != nil {
		return nil, err
	}
	return &Rebootstrapped{Entries: made, Status: Status(after), view: after}, nil
}

// Question is what has to be asked of other nodes, because the state that is left may lack it.
type Question struct {
	Aggregators map[string]string // mesh addresses by node id
	// Where a survivor that was an aggregator has its audit logs; empty: it was none.
	Store    string
	Since    time.Time         // the latest time that the state holds
	Revision revision.Revision // of the state
	Control  map[string]bool   // of each node that it knows, whether that is a control node
}

// Question says whom to ask.
func (r *Rebootstrap) Question() (q Question, err error) {
	view, err := state.Build(r.Entries, r.Revision)
	if err != nil {
		return q, fault.New(fault.Invalid, "read the remaining state: %w", err)
	}
	q.Revision = r.Revision
	q.Since, q.Control, q.Aggregators = txn.LatestTime(view), Writers(view), map[string]string{}
	for _, n := range view.Keyring.NodesByRegion() {
		// Which is stopped.
		if n.Trusted() && n.HasRole(keyring.RoleAggregator) && n.Addresses.Mesh != "" && n.ID != r.Survivor {
			q.Aggregators[n.ID] = n.Addresses.Mesh
		}
	}
	return q, nil
}

// Writers says of each node whether it is a control node. Control nodes that are no longer trusted are left
// out, because they may have been taken over. A missing node can only make the mesh refuse more.
func Writers(v *state.View) map[string]bool {
	out := make(map[string]bool, len(v.Keyring.Nodes))
	for id := range v.Keyring.Former { // which are proxies
		out[id] = false
	}
	for id, n := range v.Keyring.Nodes {
		if control := n.HasRole(keyring.RoleControl); !control || n.Trusted() {
			out[id] = control
		}
	}
	return out
}

// firstNode lists the records of the new control node: the node, its session key, its membership of every
// recipient group, and a provisioning key that only its lineage needs. The old members stay: the leader
// sees that they have gone, and rotates the keys.
func (r *Rebootstrap) firstNode(
	before, plan *keyring.Contents, record *keyring.Restoration,
) ([]store.Entry, error) {
	n := *r.FirstNode.Node
	for _, other := range plan.Nodes {
		switch {
		case other.ID == n.ID:
			return nil, fault.New(fault.Conflict, "node %s is already in the snapshot", n.ID)
		case other.Name == n.Name && other.State == keyring.NodeQuarantined:
			return nil, fault.New(fault.Conflict,
				"name %q belongs to node %s, which may be released: choose another name for the new "+
					"control node", n.Name, other.ID)
		}
	}
	authority, _, err := r.Authority()
	if err != nil {
		return nil, err
	}
	secret, err := keyring.GenerateKey(keyring.Pin(authority.Certificate), nil)
	if err != nil {
		return nil, err
	}
	uses := uint32(1)
	key, err := keyring.IssueKey(keyring.KeyRequest{
		PublicKey: secret.PublicKey(), Name: fmt.Sprintf("restored-%d", r.Statement.NewEpoch), Grants: n.Roles,
		MaxUses: &uses, By: "admin/" + record.ByName, Now: r.Now,
	})
	if err != nil {
		return nil, err
	}
	key.State, key.Uses, key.Reason = keyring.KeyRetired,
		1, "lineage of the control node that the restore founded; nobody holds it"
	n.ProvisioningKey, n.BoundKey = key.ID, key.ID
	out := []store.Entry{state.PutNode(&n), state.PutKey(&key)}
	if n.HasRole(keyring.RoleProxy) {
		signing, err := keyring.AnnounceSessionKey(n, n.SessionPublicKey, plan.SigningKeys, r.Now)
		if err != nil {
			return nil, err
		}
		out = append(out, state.PutSigningKey(&signing))
	}
	for _, a := range before.Groups {
		opened, err := openGroup(r.FirstNode.Groups, r.FirstNode.OpeningKey, a.Name, a.Version)
		if err != nil {
			return nil, err
		}
		with, err := seal.AddMember(*a, opened, n.ID, n.SealingPublicKey)
		if err != nil {
			return nil, err
		}
		out = append(out, state.PutRecipientGroup(&with))
	}
	record.Kept = []string{n.ID}
	return out, nil
}

// Authority is the snapshot's active authority and its private key, opened by the snapshot's opening key.
func (r *Rebootstrap) Authority() (*keyring.Authority, ed25519.PrivateKey, error) {
	view, err := state.Build(r.Entries, r.Revision)
	if err != nil {
		return nil, nil, fault.New(fault.Invalid, "the snapshot: %w", err)
	}
	a := view.Keyring.ActiveAuthority()
	if a == nil {
		return nil, nil, fault.New(fault.Invalid, "the snapshot holds no active authority")
	}
	secret := view.Keyring.Secrets[keyring.GroupControl+"/"+secrets.CASecret(a.Serial)]
	if secret == nil {
		return nil, nil, fault.New(fault.Invalid, "the snapshot has no private key for authority %s", a.Serial)
	}
	key, err := openGroup(r.FirstNode.Groups, r.FirstNode.OpeningKey, keyring.GroupControl, secret.Version)
	if err != nil {
		return nil, nil, err
	}
	seed, err := seal.OpenSecret(key, *secret)
	if err != nil {
		return nil, nil, err
	}
	if len(seed) != ed25519.SeedSize {
		return nil, nil, fault.New(fault.Invalid, "authority %s: private key of %d bytes", a.Serial, len(seed))
	}
	private := ed25519.NewKeyFromSeed(seed)
	if !bytes.Equal(private.Public().(ed25519.PublicKey), a.Certificate.PublicKey.(ed25519.PublicKey)) {
		return nil, nil, fault.New(fault.Invalid, "authority %s: the private key does not match", a.Serial)
	}
	return a, private, nil
}

// Epoch is the one that the new engine begins with.
func (r *Rebootstrapped) Epoch() uint64 { return r.Status.Restoration.Statement.NewEpoch }
