package integration_test

import (
	"bytes"
	"crypto/tls"
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// receivers has a destination for each kind of audit export except stdout, whose format is the same as a
// file's.
type receivers struct {
	exports []export.Config

	mu  sync.Mutex
	got map[string][]byte // by the name of the export
}

func startReceivers(t *testing.T) *receivers {
	t.Helper()
	r, dir := &receivers{got: map[string][]byte{}}, t.TempDir()
	web := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		r.take(req.URL.Path[1:], req.Body)
	}))
	t.Cleanup(web.Close)

	syslog, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: web.TLS.Certificates})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { syslog.Close() })
	go func() {
		for conn, err := syslog.Accept(); err == nil; conn, err = syslog.Accept() {
			r.take("syslog", conn)
			conn.Close()
		}
	}()

	trust := export.TLS{CAFile: filepath.Join(dir, "ca.pem")}
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw})
	if err := os.WriteFile(trust.CAFile, ca, 0o600); err != nil {
		t.Fatal(err)
	}

	r.exports = []export.Config{{Name: "file", File: filepath.Join(dir, "audit.jsonl")},
		{Name: "syslog", Syslog: syslog.Addr().String(), TLS: trust},
		{Name: "ocsf", OCSF: web.URL + "/ocsf", TLS: trust}, {Name: "otlp", OTLP: web.URL + "/otlp", TLS: trust}}
	return r
}

func (r *receivers) take(name string, from io.Reader) {
	data, _ := io.ReadAll(from)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.got[name] = append(r.got[name], data...)
}

func (r *receivers) has(e export.Config, text string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e.File != "" {
		r.got[e.Name], _ = os.ReadFile(e.File)
	}
	return bytes.Contains(r.got[e.Name], []byte(text))
}

func TestFormerNodeAuditLogIsVerifiedExportedAndRestored(t *testing.T) {
	t.Parallel()
	siem := startReceivers(t)
	mesh := nodetest.Start(t, "eu-west")
	control := mesh.In("eu-west")
	aggregator := mesh.AddNodeWith("agg", nodetest.NodeOptions{Region: "us", Roles: []string{"aggregator"},
		Key: mesh.IssueKey("agg", func(r *iapmeshv1.IssueKeyRequest) {
			r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
		})})

	us := nodetest.NodeOptions{Region: "us"}
	stays, gone, stolen := mesh.AddNodeWith("stays", us), mesh.AddNodeWith("gone", us), mesh.AddNodeWith("stolen", us)
	id, stolenID := gone.NodeID(), stolen.NodeID()
	gone.EventuallyServes(control.SignIn("ana@example.com"))

	for _, r := range []*nodetest.Region{gone, stolen} {
		r.Stop()
		if err := r.Leave(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	awaitFormer(mesh, id, stolenID)

	// The aggregator in eu-west has only copies of these records.
	awaitVerified := func(when string) {
		mesh.Eventually("the proof "+when, func() bool {
			proof := scenario.ProveLog(t, mesh, id)
			return proof.Complete && len(proof.Runs) > 0 && proof.Runs[0].Proved > 1
		})
	}
	awaitVerified("after the move")

	aggregator.Stop()
	aggregator.Configure(func(c *node.Config) { c.Audit.Export = siem.exports })
	aggregator.Start()
	aggregator.AwaitReady()

	records := aggregator.Records(&iapmeshv1.QueryRequest{Node: id, Limit: 100})
	at := slices.IndexFunc(records, func(r *iapmeshv1.QueryResponse) bool { return scenario.Decode(t, r).Decision == audit.Allow })
	if at < 0 {
		t.Fatalf("audit records of the former node = %v, want an allowed decision among them", records)
	}

	for _, e := range siem.exports {
		mesh.Eventually("the decision in the export "+e.Name, func() bool { return siem.has(e, records[at].Id) })
		if siem.has(e, string(audit.KindForged)) {
			t.Errorf("the export %s marks a record as forged, want none", e.Name)
		}
	}

	// Restore into a new mesh, whose aggregator starts without any records.
	saved := mesh.Save("mesh.snapshot")
	stays.Stop()
	control.Stop()
	control.Rebootstrap(saved, keyring.Denial{Kind: keyring.DenyNode, Value: stolenID, Source: keyring.FromAuditLog})
	control.Start()
	mesh.Confirm(stays.Config().Name)
	awaitVerified("in the new mesh")

	for path, want := range map[string]bool{state.FormerPath(id): true, state.NodePath(id): false,
		state.FormerPath(stolenID): false, state.NodePath(stolenID): true} {
		if snapshotHasKey(mesh, path) != want {
			t.Errorf("the restored mesh has an entry at %s = %t, want %v", path, !want, want)
		}
	}
	if got := stolen.Node().State; got != iapmeshv1.NodeState_NODE_STATE_REVOKED {
		t.Errorf("state of the node that was revoked after the snapshot = %s, want revoked", got)
	}
}
