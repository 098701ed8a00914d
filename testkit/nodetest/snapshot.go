package nodetest

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Snapshot identifies a snapshot file and the key provider that decrypts it.
type Snapshot struct{ Path, KeyProvider string }

// client returns an admin client for long-running calls. It is closed when the test ends.
func (m *Mesh) client() *profile.Client {
	client, err := m.Profile().Dial()
	m.must("dial", err)
	m.t.Cleanup(func() { client.Close() })
	client.Patience = Patience
	return client
}

// Save writes a snapshot of the mesh to a file.
func (m *Mesh) Save(name string) Snapshot {
	m.t.Helper()
	s, err := backup.Save(m.t.Context(), m.client())
	m.must("save a snapshot", err)
	out := Snapshot{Path: filepath.Join(m.dir, name), KeyProvider: "file://" + filepath.Join(m.dir, name+".key")}
	m.must("write the snapshot", snapshotfile.Create(m.t.Context(),
		out.Path, node.SealedDirectory("", []string{out.KeyProvider}, 0), s))
	return out
}

// Open reads and decrypts a snapshot file.
func (m *Mesh) Open(s Snapshot) *snapshotfile.Snapshot {
	m.t.Helper()
	out, err := open(m.t.Context(), s)
	m.must("open the snapshot", err)
	return out
}

func open(ctx context.Context, s Snapshot) (*snapshotfile.Snapshot, error) {
	return snapshotfile.Open(ctx, s.Path, node.SealedDirectory("", []string{s.KeyProvider}, 0))
}

// Restore restores a snapshot into the running mesh, and reapplies the reported denials.
func (m *Mesh) Restore(s Snapshot, reported ...keyring.Denial) *iapmeshv1.RestorationStatus {
	m.t.Helper()
	status, err := m.TryRestore(s, reported...)
	m.must("restore", err)
	return status
}

// TryRestore is like Restore, but returns an error instead of failing the test.
func (m *Mesh) TryRestore(s Snapshot, reported ...keyring.Denial) (*iapmeshv1.RestorationStatus, error) {
	// Avoid m.client, which can fail the test, because a test may call TryRestore from another goroutine.
	client, err := m.Profile().Dial()
	if err != nil {
		return nil, err
	}
	defer client.Close()
	client.Patience = Patience

	now, err := backup.Pending(m.t.Context(), client)
	if err != nil {
		return nil, err
	}

	snapshot, err := open(m.t.Context(), s)
	if err != nil {
		return nil, err
	}
	statement, err := backup.Statement(snapshot, now, m.now())
	if err != nil {
		return nil, err
	}

	signature, err := backup.Sign(m.Profile(), statement)
	if err != nil {
		return nil, err
	}

	resp, err := backup.Restore(m.t.Context(), client,
		backup.Restoring{Snapshot: snapshot, Statement: statement, Signature: signature, Reported: reported})
	return resp.GetStatus(), err
}

// Pending returns the status of the restore that awaits confirmation.
func (m *Mesh) Pending() *iapmeshv1.RestorationStatus {
	m.t.Helper()
	status, err := backup.Pending(m.t.Context(), m.client())
	m.must("pending", err)
	return status
}

// TryConfirm confirms the pending restore's current list, excluding the entries in except.
func (m *Mesh) TryConfirm(except ...string) error {
	m.t.Helper()
	_, err := m.confirm(except)
	return err
}

func (m *Mesh) confirm(except []string) (out *iapmeshv1.ConfirmRestorationResponse, err error) {
	req := &iapmeshv1.ConfirmRestorationRequest{ListDigest: m.Pending().ListDigest, Except: except}
	return profile.Unary(m.t.Context(), m.client(), iapmeshv1.SnapshotServiceClient.ConfirmRestoration, req)
}

// Confirm is like TryConfirm, but retries until every node that would be released has reported its
// revocations. It then waits for the rollout.
func (m *Mesh) Confirm(except ...string) {
	m.t.Helper()
	var resp *iapmeshv1.ConfirmRestorationResponse
	var err error
	await(slowPoll, func() bool {
		resp, err = m.confirm(except)
		// Conflict means that a node has reported its revocations since the list was read.
		return !fault.Is(err, fault.Conflict)
	})
	m.must("confirm", err)
	m.AwaitRollout(resp.Rollout)
}

// UseKey issues a key for any number of nodes and writes it to a file named after the key. Nodes added
// afterwards join with it.
func (m *Mesh) UseKey(name string, roles ...iapmeshv1.Role) (id string) {
	m.t.Helper()
	secret := m.NewSecret()
	m.Issue(name, secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) { r.Grants = roles })
	m.useKey(name, secret)
	return secret.ID()
}

// Block revokes a user and blocks new sign-ins.
func (m *Mesh) Block(subject string) {
	m.t.Helper()
	call(m, "block "+subject, iapmeshv1.RevocationServiceClient.Revoke,
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: subject, Block: true,
			Reason: "test"})
}

// Visit navigates a new browser to a page of a host, and returns the response.
func (r *Region) Visit(host, path string) *http.Response {
	r.mesh.t.Helper()
	return r.browse("visit "+host+path, func(ctx context.Context) (*http.Response, error) {
		return r.mesh.services.browser().Get(ctx, r.URL(host, path))
	})
}

// TrySignIn signs a user in with a new browser and returns the final response. The status is 0 if the browser
// ran into a redirect loop, as happens if the new session is already invalid.
func (r *Region) TrySignIn(user string) *http.Response {
	r.mesh.t.Helper()
	return r.browse("sign in as "+user, func(ctx context.Context) (*http.Response, error) {
		resp, err := r.mesh.services.browser().SignIn(ctx, r.URL(EchoHost, "/whoami"),
			user, r.mesh.services.password(user))
		if fault.Is(err, fault.Unauthenticated) {
			return &http.Response{Header: http.Header{}}, nil
		}
		return resp, err
	})
}

// TryJoin runs a new proxy that tries to join with the named key file in the mesh's directory. It stops the
// proxy as soon as there is a definite result, and returns nil if the proxy was admitted, or an error if it
// was refused or told to wait for a restore to be confirmed.
func (m *Mesh) TryJoin(name, key string) (err error) {
	m.t.Helper()
	c, known := m.joiners[name]
	if !known {
		c = m.config(name, len(m.order))
		m.joiners[name] = c
	}

	c.Roles = []string{"proxy"}
	c.Join = node.Join{
		Addresses: []string{m.In(m.order[0]).config.Listen.Mesh},
		Key:       node.Credential{File: filepath.Join(m.dir, key+".key")}, Timeout: node.Duration(5 * time.Second),
	}

	await(slowPoll, func() bool {
		err = m.runUntilJoined(c)
		return !fault.Is(err, fault.Unavailable) || fault.CodeOf(err) == diag.ErrorRestoreUnconfirmed
	})
	return err
}

// runUntilJoined runs a node until it has joined or has failed to join.
func (m *Mesh) runUntilJoined(c node.Config) error {
	m.t.Helper()
	n, err := node.NewIn(m.t.Context(), c,
		node.Env{Logger: m.logger(), NetDial: m.network.dialFrom(c.Listen.Mesh, ""), Now: m.now})
	m.must("open node "+c.Name, err)

	ctx, cancel := context.WithCancel(m.t.Context())
	defer cancel()
	ended := make(chan error, 1)
	go func() { ended <- n.Run(ctx) }()

	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		select {
		case err := <-ended:
			return err
		case <-ticker.C:
		}

		var id struct {
			Node string `json:"node_id"`
		}
		if data, err := os.ReadFile(filepath.Join(c.DataDir, "node.json")); err == nil &&
			json.Unmarshal(data, &id) == nil && id.Node != "" {
			cancel()
			<-ended // ignore errors from components that were still starting
			return nil
		}
	}
}

// ForgeKey writes a key file to the mesh's directory. The key pins the mesh's root CA but was never issued.
func (m *Mesh) ForgeKey(name string) {
	m.t.Helper()
	m.must("write the key", os.WriteFile(filepath.Join(m.dir, name+".key"), []byte(m.NewSecret().String()),
		0o600))
}

// Configuration returns the mesh's initial mesh.yaml.
func (m *Mesh) Configuration() string { return m.services.yaml() }

// AuditLog returns the denials recorded in the first node's aggregated audit log since the given time.
func (m *Mesh) AuditLog(since time.Time) []keyring.Denial {
	m.t.Helper()
	return m.In(m.order[0]).AuditLog(since)
}

// AuditLog returns the denials recorded in this aggregator's audit log since the given time.
func (r *Region) AuditLog(since time.Time) []keyring.Denial {
	m := r.mesh
	m.t.Helper()
	client, writers := m.client(), m.writers()
	aggregators := map[string]string{r.NodeID(): r.config.Listen.Mesh}
	var out []keyring.Denial
	var err error
	await(slowPoll, func() bool {
		out, err = backup.Reported(m.t.Context(), client,
			backup.AuditLog{Aggregators: aggregators, Since: since, Writers: writers})
		return !fault.Is(err, fault.Unavailable)
	})
	m.must("read the audit log", err)
	return out
}

func (m *Mesh) writers() backup.Writers {
	out := backup.Writers{}
	for _, n := range m.Status().Nodes {
		out[n.Node.Id] = slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_CONTROL)
	}
	return out
}

// Node returns a node's status from the leader, waiting until the leader knows the node.
func (m *Mesh) Node(name string) (node *iapmeshv1.NodeStatus) {
	m.t.Helper()
	m.Eventually("the mesh knows node "+name, func() bool {
		for _, n := range m.Status().Nodes {
			if n.Node.Name == name {
				node = n
			}
		}
		return node != nil
	})
	return node
}

func (m *Mesh) sign(s *keyring.RestorationStatement) ([]byte, error) {
	return backup.Sign(m.Profile(), s)
}

// Recover recreates the mesh from this node, which must be stopped. It reapplies the denials in the node's
// own audit store, plus reported, which stands in for the responses of other aggregators.
func (r *Region) Recover(reported ...keyring.Denial) (*bootstrap.Recovered, error) {
	ask := func(ctx context.Context, q bootstrap.Question) []keyring.Denial {
		if q.Since.IsZero() || q.Since.After(r.mesh.now()) ||
			slices.Contains(slices.Collect(maps.Values(q.Aggregators)), r.config.Listen.Mesh) || len(q.Control) == 0 {
			r.mesh.t.Errorf("Recover asked for denials with %+v, want a past Since, at least one control node, "+
				"and only other nodes as aggregators",
				q)
		}
		own, err := backup.Reported(ctx, nil,
			backup.AuditLog{Store: q.Store, Since: q.Since, Revision: q.Revision, Writers: q.Control})
		if err != nil {
			r.mesh.t.Errorf("read the node's own audit log: %v", err)
		}
		return slices.Concat(reported, own)
	}

	made, err := bootstrap.Recover(r.mesh.t.Context(), bootstrap.RecoverConfig{Config: r.config,
		Sign: r.mesh.sign, Ask: ask, Logger: r.mesh.logger(), Now: r.mesh.now})
	if err == nil {
		r.mesh.UseRecovered(made.Owner)
	}
	return made, err
}

// Wipe deletes a stopped node's data directory, and configures the node to join again through known, using
// the newest key.
func (r *Region) Wipe(known *Region) {
	r.mesh.t.Helper()
	r.mesh.must("wipe "+r.Name, os.RemoveAll(r.config.DataDir))
	r.joinBy(known)
}

// Rebootstrap wipes this node's data directory and recreates the mesh from a snapshot, with a new control
// node at the same addresses.
func (r *Region) Rebootstrap(s Snapshot, reported ...keyring.Denial) {
	m := r.mesh
	m.t.Helper()
	m.must("wipe "+r.Name, os.RemoveAll(r.config.DataDir))
	made, err := bootstrap.Restore(m.t.Context(), bootstrap.RestoreConfig{
		Config: r.config, Snapshot: m.Open(s), Sign: m.sign, Reported: reported, Logger: m.logger(), Now: m.now,
	})
	m.must("found the mesh anew", err)
	if made.MeshID != m.created.MeshID {
		m.t.Fatalf("ID of the restored mesh = %s, want %s", made.MeshID, m.created.MeshID)
	}
	m.UseRecovered(made.Owner)
}

// UseRecovered updates the owner's profile after an offline restore or recovery, as the CLI does.
func (m *Mesh) UseRecovered(owner bootstrap.OwnerCertificate) {
	profile.UseRecovered(&m.created.Profile, owner.Certificate, owner.Roots)
}

// Answer returns the X-Iapmesh-Response header that the node sends to a new browser. It returns "" if the
// header is missing or the node does not respond.
func (r *Region) Answer(host, path string) string {
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	resp, err := r.mesh.services.browser().Get(ctx, r.URL(host, path))
	if err != nil {
		return ""
	}
	return resp.Header.Get("X-Iapmesh-Response")
}
