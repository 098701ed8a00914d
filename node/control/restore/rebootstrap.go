package restore

import (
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
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Rebootstrap recovers a mesh that has lost its storage engine. It starts a new single-member engine, either
// from the state of a surviving control node or from a snapshot with a new control node. The other control
// nodes are removed, because their logs belong to a different history.
type Rebootstrap struct {
	Entries   []store.Entry // state from the survivor or the snapshot
	Revision  revision.Revision
	Statement keyring.RestorationStatement
	Signature []byte
	Reported  []keyring.Denial
	Now       time.Time

	Survivor  string     // ID of the surviving node; empty when restoring a snapshot
	FirstNode *FirstNode // the new control node when restoring a snapshot

	// Member decrypts the CA key when recovering from a survivor. If it is unset, the plan has no CA and no
	// owner certificate.
	Member seal.Member
	// NewOwner holds the name and public key of a signer who is not in the state and is added as an owner.
	NewOwner *keyring.Admin
}

// FirstNode is a control node that did not exist when the snapshot was taken.
type FirstNode struct {
	Node       *keyring.Node // complete except for its provisioning key
	OpeningKey seal.SealingKey
	Groups     []*iapmeshv1.RecipientGroupWrap
}

// Rebootstrapped is the initial state of the new storage engine.
type Rebootstrapped struct {
	Entries []store.Entry
	Status  *iapmeshv1.RestorationStatus

	ReplacedCA bool // the CA had expired, so earlier certificates and provisioning keys no longer work

	view   *state.View
	issuer issuer
	owner  *keyring.Admin
	now    time.Time
}

// Authority returns the active CA of the new engine, and its private key.
func (r *Rebootstrapped) Authority() (*keyring.Authority, ed25519.PrivateKey) {
	return r.issuer.authority, r.issuer.key
}

// IssueOwner issues a certificate for the signer's renewed record, and returns it with the mesh's CAs (DER).
func (r *Rebootstrapped) IssueOwner() (certificate []byte, roots [][]byte, err error) {
	if r.issuer.authority == nil {
		return nil, nil, fault.New(fault.Invalid, "issue the owner's certificate: the CA's key is not available")
	}

	// The request needs no signature, because the signed statement already proves possession of the key.
	request := &x509.CertificateRequest{PublicKey: r.owner.PublicKey, SignatureAlgorithm: x509.PureEd25519}
	cert, err := keyring.IssueAdmin(*r.issuer.authority, r.issuer.key, request,
		keyring.AdminTemplate{TrustDomain: r.view.Keyring.Mesh.TrustDomain, Name: r.owner.Name, Now: r.now})
	if err != nil {
		return nil, nil, err
	}
	return cert.Raw, r.view.Keyring.RootsDER(), nil
}

// Address returns a node's mesh address, or "" if it is unknown.
func (r *Rebootstrapped) Address(node string) string {
	if n := r.view.Keyring.Nodes[node]; n != nil {
		return n.Addresses.Mesh
	}
	return ""
}

// FeaturesInUse lists the features that the state uses.
func (r *Rebootstrapped) FeaturesInUse() []string { return r.view.FeaturesInUse() }

// Chain returns the DER-encoded certificates that a node presents after its leaf certificate.
func (r *Rebootstrapped) Chain(leaf *x509.Certificate) [][]byte { return r.view.Keyring.Chain(leaf) }

// Plan builds the initial state of the new storage engine. The signer must be NewOwner or an unrevoked owner
// in the recovered state. The signer's record is renewed, even if it has expired.
func (r *Rebootstrap) Plan() (*Rebootstrapped, error) {
	remaining := migrate.WithNameIDDefaults(r.Entries, r.Revision, r.Now)
	view, err := state.Build(remaining, r.Revision)
	if err != nil {
		return nil, fault.New(fault.Invalid, "read the remaining state: %w", err)
	}
	before := &view.Keyring.Contents
	if n := before.Nodes[r.Survivor]; r.Survivor != "" &&
		(n == nil || !n.Trusted() || !n.HasRole(keyring.RoleControl)) {
		return nil, fault.New(fault.Denied,
			"node %s is not a trusted control node according to its own state: recover the mesh from another "+
				"control node", r.Survivor)
	}

	seedNode := r.Survivor
	if r.FirstNode != nil {
		seedNode = r.FirstNode.Node.ID
	}
	if r.Statement.SeedNode != seedNode || seedNode == "" {
		return nil, fault.New(fault.Conflict, "signed for control node %q, not for %q", r.Statement.SeedNode,
			seedNode)
	}

	admin, err := r.owner(before)
	if err != nil {
		return nil, err
	}
	if err := r.Statement.Verify(before.Mesh.ID, r.Revision.Epoch, admin, r.Signature, r.Now); err != nil {
		return nil, err
	}

	record := &keyring.Restoration{
		Statement: r.Statement, By: admin.ID, ByName: admin.Name, Signature: r.Signature,
		Phase:        keyring.RestorationAwaiting,
		SessionsFrom: revision.Revision{Epoch: r.Statement.NewEpoch},
	}
	facts := keyring.RestoreFacts{Snapshot: withAdmin(before.Unheld(), admin), Denials: r.Reported,
		Restoration: record, ControlLeaves: true, Now: r.Now}
	if r.Survivor != "" {
		record.Kept, facts.Present = []string{r.Survivor}, facts.Snapshot
	}
	plan := keyring.PlanRestore(facts)
	if err := plan.Admins[admin.ID].Check(r.Now); err != nil {
		return nil, fmt.Errorf("you would be locked out afterward: ask another administrator to do this: %w", err)
	}
	record.List, record.Refused = plan.List, capRefused(plan.Refused)

	out := map[string]store.Entry{}
	for _, e := range changelog.KeepRevision(remaining) {
		out[e.Key] = store.Entry{Key: e.Key, Value: e.Value}
	}
	if e, ok := out[state.PathManifest]; ok {
		out[e.Key] = store.Entry{Key: e.Key, Value: withoutOwners(e.Value)}
	}
	delete(out, state.PathLogReach) // it refers to the old engine's logs

	for _, e := range recordWrites(before, &plan) {
		out[e.Key] = state.KeepUnknown(out[e.Key], e)
		delete(out, state.ReplacedBy(e.Key))
	}

	result := &Rebootstrapped{owner: admin, now: r.Now}
	if r.FirstNode != nil || r.Member.Node != "" {
		if result.issuer, err = r.usableAuthority(view.Keyring, out); err != nil {
			return nil, err
		}
		result.ReplacedCA = before.Authorities[result.issuer.authority.Serial] == nil
	}

	if r.FirstNode != nil {
		added, err := r.firstNode(before, &plan.Contents, record, result.issuer.authority)
		if err != nil {
			return nil, err
		}
		for _, e := range added {
			out[e.Key] = state.KeepUnknown(out[e.Key], e)
		}
	}

	e := state.PutRestoration(record)
	out[e.Key] = e

	entries := slices.SortedFunc(maps.Values(out),
		func(a, b store.Entry) int { return strings.Compare(a.Key, b.Key) })
	after, err := state.Build(entries, revision.Revision{Epoch: r.Statement.NewEpoch, Index: 1})
	if err != nil {
		return nil, err
	}

	result.Entries, result.Status, result.view = entries, Status(after), after
	return result, nil
}

// Question describes where to look for denials that the recovered state may lack.
type Question struct {
	Aggregators map[string]string // mesh addresses by node ID
	// Store is the location of the survivor's stored audit logs. It is empty if the survivor was not an
	// aggregator.
	Store    string
	Since    time.Time         // latest timestamp in the recovered state
	Revision revision.Revision // revision of the recovered state
	Control  map[string]bool   // whether each known node is a control node
}

// Question returns which aggregators to query for denials that the recovered state may lack.
func (r *Rebootstrap) Question() (q Question, err error) {
	view, err := state.Build(r.Entries, r.Revision)
	if err != nil {
		return q, fault.New(fault.Invalid, "read the remaining state: %w", err)
	}
	q.Revision = r.Revision
	q.Since, q.Control, q.Aggregators = txn.LatestTime(view), Writers(view), map[string]string{}
	for _, n := range view.Keyring.NodesByRegion() {
		// Skip the survivor, which is not running.
		if n.Trusted() && n.HasRole(keyring.RoleAggregator) && n.Addresses.Mesh != "" && n.ID != r.Survivor {
			q.Aggregators[n.ID] = n.Addresses.Mesh
		}
	}
	return q, nil
}

// Writers returns a map from node ID to whether the node is a control node. Untrusted control nodes are
// omitted, because they may be compromised. Omitting a node is safe, because it can only make the mesh deny
// more.
func Writers(v *state.View) map[string]bool {
	out := make(map[string]bool, len(v.Keyring.Nodes))
	for id := range v.Keyring.Former { // former nodes are always proxies
		out[id] = false
	}
	for id, n := range v.Keyring.Nodes {
		if control := n.HasRole(keyring.RoleControl); !control || n.Trusted() {
			out[id] = control
		}
	}
	return out
}

// firstNode returns the records for the new control node: the node, its session key, its membership in every
// recipient group, and a provisioning key that exists only for its lineage. The old group members are kept,
// so that the leader notices they are gone and rotates the group keys.
func (r *Rebootstrap) firstNode(
	before, plan *keyring.Contents, record *keyring.Restoration, authority *keyring.Authority,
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
		updated, err := seal.AddMember(*a, opened, n.ID, n.SealingPublicKey)
		if err != nil {
			return nil, err
		}
		out = append(out, state.PutRecipientGroup(&updated))
	}

	record.Kept = []string{n.ID}
	return out, nil
}

// Epoch returns the epoch in which the new storage engine starts.
func (r *Rebootstrapped) Epoch() uint64 { return r.Status.Restoration.Statement.NewEpoch }
