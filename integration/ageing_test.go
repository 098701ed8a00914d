package integration_test

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// A mesh whose operator does nothing but follow the warnings must still restart, admit a proxy and restore
// its backups. If this test fails, add a warning or fix the product. Do not give the operator more to do.
func TestAgedMeshCanRestartAndRestoreIfOperatorFollowsWarnings(t *testing.T) {
	t.Parallel()
	for _, days := range []int{30, 100, 400} {
		t.Run(fmt.Sprint(days, " days"), func(t *testing.T) {
			t.Parallel()
			m := startAgingMesh(t)
			first := m.runBackupJob("first")

			for left := time.Duration(days) * oneDay; left > 0; left -= visitEvery {
				advanceClocks(m.Mesh, min(left, visitEvery), m.control, m.edge)
				m.terraform.plan()
				m.runBackupJob("")
				m.followWarnings()
			}

			t.Log("all nodes restart")
			m.edge.Stop()
			m.control.Stop()
			must.Do(t, m.control.TryStart())
			must.Do(t, m.edge.TryStart())
			m.awaitServing(m.edge)

			t.Log("the proxy is replaced, with the deployed key")
			m.edge.Stop()
			m.edge.Remove()
			m.edge = m.AddNodeWith("replacement", nodetest.NodeOptions{Region: "edge", Key: m.deployedKey})
			m.awaitServing(m.edge)
			last := m.runBackupJob("last")

			t.Log("the last snapshot is restored into the running mesh")
			m.Restore(last)
			m.Confirm()
			m.awaitServing(m.edge)

			t.Log("the first snapshot is restored into the running mesh")
			m.Restore(first)
			m.Confirm()
			m.awaitServing(m.control)

			t.Log("all nodes are lost, and each snapshot is restored into a new mesh")
			m.edge.Stop()
			m.restoreIntoNewMesh(last, "replacement-1")
			m.restoreIntoNewMesh(first, "edge-1")
		})
	}
}

// visitEvery is how often the operator reads the warnings. The warnings about profiles and keys that are
// valid for 90 days begin 22 days before they expire.
const visitEvery = 20 * oneDay

// agingMesh is a mesh with the files that its operator has deployed.
type agingMesh struct {
	*nodetest.Mesh
	t             *testing.T
	control, edge *nodetest.Region

	backupJob, terraform storedProfile
	backups              string        // the directory of the snapshots and their key
	deployedKey          nodetest.Key  // the key in the proxies' join.key file
	successor            *nodetest.Key // the key that replaces deployedKey, until it is deployed
	browser              *tls.Config
}

func startAgingMesh(t *testing.T) *agingMesh {
	m := &agingMesh{Mesh: nodetest.Start(t, "eu-west"), t: t, backups: t.TempDir()}
	m.control = m.In("eu-west")
	m.installLongLivedCertificate()
	// Make the route public: the identity provider runs on the real clock, so no user could sign in once the
	// mesh's clock has moved.
	m.Apply(strings.Replace(m.Configuration(), "authenticated: true", "anyone: true", 1))

	m.deployedKey = m.IssueKey("edge", func(r *iapmeshv1.IssueKeyRequest) {
		r.Ttl = durationpb.New(90 * oneDay)
	})
	m.edge = m.AddNodeWith("edge", nodetest.NodeOptions{Key: m.deployedKey, Probes: true})
	m.backupJob = issueStoredProfile(t, m.Mesh, "backup")
	m.terraform = issueStoredProfile(t, m.Mesh, "terraform")
	return m
}

// installLongLivedCertificate gives the proxies a certificate that outlasts the test. They report a
// certificate's expiry with a delay, so an operator in virtual time could miss that warning.
func (m *agingMesh) installLongLivedCertificate() {
	files := m.control.Config().TLS.Certificates[0]
	old := must.Get(tls.LoadX509KeyPair(files.CertFile, files.KeyFile))
	leaf := &x509.Certificate{DNSNames: old.Leaf.DNSNames, NotBefore: old.Leaf.NotBefore,
		NotAfter: m.Now().Add(1000 * oneDay)}
	cert := certtest.SelfSignedWithKey(leaf, old.PrivateKey.(crypto.Signer))
	must.Do(m.t, os.WriteFile(files.CertFile, []byte(cert.PEM), 0o600))

	m.browser = &tls.Config{RootCAs: x509.NewCertPool(), Time: m.Now}
	m.browser.RootCAs.AddCert(cert.Certificate)
}

// runBackupJob saves a snapshot and renews the profile, like the backup job in docs/runbooks/restore.md. It
// keeps the snapshot as a file only if name is not empty.
func (m *agingMesh) runBackupJob(name string) nodetest.Snapshot {
	m.t.Helper()
	s := m.backupJob.saveSnapshot()
	m.backupJob = m.backupJob.renewed()
	if name == "" {
		return nodetest.Snapshot{}
	}

	file := nodetest.Snapshot{Path: filepath.Join(m.backups, name), KeyProvider: "file://snapshot.key"}
	must.Do(m.t, snapshotfile.Create(m.t.Context(), file.Path,
		node.SealedDirectory("", []string{file.KeyProvider}, 0), s))
	return file
}

// followWarnings acts on the mesh's warnings, as an operator would, until none is left. A warning that
// follow does not handle must clear by itself.
func (m *agingMesh) followWarnings() {
	m.t.Helper()
	var warnings []*iapmeshv1.Warning
	defer func() {
		if m.t.Failed() {
			m.t.Logf("last warnings, on the simulated date %s: %v", m.Now().Format(time.DateOnly), warnings)
		}
	}()

	m.Eventually("no warning is left, and a warning has led to the deployment of any rotated key", func() bool {
		warnings = m.Status().Warnings
		for _, w := range warnings {
			m.follow(w)
		}
		return len(warnings) == 0 && m.successor == nil
	})
}

func (m *agingMesh) follow(w *iapmeshv1.Warning) {
	m.t.Helper()
	isAboutProfile := w.Kind == iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE

	switch {
	case isAboutProfile && w.Subject == m.Profile().Name:
		m.RenewProfile()
	case isAboutProfile && w.Subject == m.terraform.file.Name:
		m.terraform = m.terraform.renewed()
	case w.Kind == iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY && w.Subject == m.deployedKey.ID:
		if m.successor == nil {
			m.successor = new(m.RotateKey(w.Subject))
			return // the operator forgets to deploy it until the proxy warns
		}
		must.Do(m.t, os.Rename(m.successor.File, m.deployedKey.File))
		m.deployedKey.ID, m.successor = m.successor.ID, nil
	}
}

// restoreIntoNewMesh replaces the control node with one that is bootstrapped from a snapshot. lostProxy
// names the proxy that the snapshot lists but that no longer exists.
func (m *agingMesh) restoreIntoNewMesh(s nodetest.Snapshot, lostProxy string) {
	m.t.Helper()
	m.control.Stop()
	m.control.Rebootstrap(s)
	m.control.Start()

	m.Confirm(lostProxy)
	m.awaitServing(m.control)
	m.Save(filepath.Base(s.Path) + "-again")
}

func (m *agingMesh) awaitServing(r *nodetest.Region) {
	m.t.Helper()
	client := &http.Client{Timeout: nodetest.Patience, Transport: &http.Transport{
		TLSClientConfig: m.browser, DisableKeepAlives: true,
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, r.Config().Listen.Proxy)
		},
	}}

	m.Eventually(r.Name+" serves users", func() bool {
		resp, err := client.Get(r.URL(nodetest.EchoHost, "/whoami"))
		if err != nil {
			return false
		}
		resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	})
}
