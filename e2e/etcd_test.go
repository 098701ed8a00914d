package e2e_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestMeshMovesToEtcdAndBack migrates a mesh under load to a three-member etcd cluster. It then fills
// etcd's quota, stalls the leader's disk, kills an etcd member, and migrates the mesh back to Raft.
func TestMeshMovesToEtcdAndBack(t *testing.T) {
	program, err := exec.LookPath("etcd")
	if err != nil {
		harness.Lacks(t, "etcd (Debian's package etcd-server)")
	}

	m := harness.StartMesh(t)
	ana, bob := m.Person("ana"), m.Person("bob")
	ana.SignsIn(m.In("eu-west"), m.Hosts.Echo)
	bob.SignsIn(m.In("us-east"), m.Hosts.Echo)
	m.Run("revoke", "user", "dev/"+bob.Subject, "--block", "--wait")
	admin := m.Administrator(t)
	writes := &writer{client: admin, addresses: []string{m.Regions[0].API, m.Regions[1].API, m.Regions[2].API}}

	checkIntact := func(engine string) {
		t.Helper()
		if out := m.Run("status"); !strings.Contains(out, engine) {
			t.Errorf("status output does not contain %q:\n%s", engine, out)
		}
		for _, r := range m.Regions {
			ana.IsServed(m.In(r.Name))
			bob.Asks(m.In(r.Name), m.Hosts.Echo, "/hello", http.StatusUnauthorized)
		}
		if out := m.Run("get", "sessions"); !strings.Contains(out, ana.Username) {
			t.Errorf("after the migration, get sessions does not list ana's session:\n%s", out)
		}
		writes.check(t)
	}

	members, client, config := startEtcd(t, program)

	movesToEngine(m, config, writes)
	checkIntact("3 of 3 members of etcd answer")
	revokesWhileEtcdIsFull(m, client)
	replacesLeaderWhoseDiskHangs(t, m)

	stop := writes.always(t)
	writes.writesMore(t)
	if err := members[0].Process.Kill(); err != nil {
		t.Fatal(err)
	}
	ana.IsServed(m.In("eu-west"))
	writes.writesMore(t)
	stop()
	checkIntact("2 of 3 members of etcd answer")

	movesToEngine(m, "", writes)
	checkIntact("3 of 3 control nodes vote")
	m.VerifiesAuditLog()
}

// etcdQuota is the storage quota of each etcd member, in bytes.
const etcdQuota = 8 << 20

// revokesWhileEtcdIsFull exhausts etcd's quota, blocks a user by email address, and then frees space. The
// block must take effect at once and be committed afterwards.
func revokesWhileEtcdIsFull(m *harness.DevMesh, etcd *clientv3.Client) {
	t, ctx := m.T, m.T.Context()
	t.Helper()
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	mallory := m.Person("mallory")
	mallory.SignsIn(m.In("eu-west"), m.Hosts.Echo)
	harness.Eventually(t, harness.DoneWithin, "the control nodes know mallory", func() error {
		_, err := m.Try("access", mallory.Username)
		return err
	})

	harness.Eventually(t, harness.LoadWithin, "etcd is full", func() error {
		for range etcdQuota >> 19 {
			if _, err := etcd.Put(ctx, "ballast", strings.Repeat("x", 1<<20)); errors.Is(err, rpctypes.ErrNoSpace) {
				return nil
			}
		}
		return errors.New("it takes more")
	})

	out, err := m.Try("revoke", "user", mallory.Username, "--block", "--timeout", "2s")
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 4 || !strings.Contains(out, mallory.Subject+" is refused now") {
		t.Fatalf("revoke user while etcd is full: got error %v, want exit status 4 and a message that the user is refused now:\n%s",
			err, out)
	}
	t.Log(out)
	for _, r := range m.Regions {
		harness.Eventually(t, harness.DoneWithin, r.Name+" refuses mallory", func() error {
			a, err := mallory.Tries(m.In(r.Name), m.Hosts.Echo, "/hello")
			if err == nil && a.Status != http.StatusUnauthorized {
				err = fmt.Errorf("status %d", a.Status)
			}
			return err
		})
	}

	deleted, err := etcd.Delete(ctx, "ballast")
	must(nil, err)
	must(etcd.Compact(ctx, deleted.Header.Revision, clientv3.WithCompactPhysical()))
	for _, member := range etcd.Endpoints() {
		must(etcd.Defragment(ctx, member))
	}
	must(etcd.AlarmDisarm(ctx, &clientv3.AlarmMember{}))

	harness.Eventually(t, harness.DoneWithin, "the block is committed", func() error {
		found, err := etcd.Get(ctx, "", clientv3.WithFromKey(), clientv3.WithKeysOnly())
		if err != nil {
			return err
		}
		for _, kv := range found.Kvs {
			if strings.HasSuffix(string(kv.Key), "revocation/subject/dev/"+mallory.Subject) {
				return nil
			}
		}
		return errors.New("etcd does not have it")
	})
}

// movesToEngine writes the given store section to each node.yaml, migrates the mesh to that storage engine
// under load, and restarts the mesh.
func movesToEngine(m *harness.DevMesh, store string, writes *writer) {
	m.T.Helper()
	stop := writes.always(m.T)
	writes.writesMore(m.T)

	first := ""
	for _, r := range m.Regions {
		file := filepath.Join(m.Dir, r.Name, "node.yaml")
		old, err := os.ReadFile(file)
		if err != nil {
			m.T.Fatal(err)
		}
		text, _, _ := strings.Cut(string(old), "\nstore:")
		if err := os.WriteFile(file, []byte(text+"\n"+store), 0o600); err != nil {
			m.T.Fatal(err)
		}
		if first == "" {
			first = file
		}
	}

	m.Run("migrate", "store", "--config", first)
	stop()
	m.Stop()
	m.Start()
}

// always writes continuously until stop is called.
func (w *writer) always(t testing.TB) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var load sync.WaitGroup
	load.Go(func() { harness.Every(ctx, writeEvery, func() { w.revoke(ctx) }) })
	return func() {
		cancel()
		load.Wait()
	}
}

// writesMore waits until 20 more of the background writes have been acknowledged.
func (w *writer) writesMore(t testing.TB) {
	t.Helper()
	before := w.count()
	harness.Eventually(t, harness.LoadWithin, "20 more writes are acknowledged", func() error {
		if n := w.count() - before; n < 20 {
			return fmt.Errorf("%d writes, want 20", n)
		}
		return nil
	})
}

// startEtcd starts three etcd members that accept only TLS. It returns them, a client, and the store
// section for node.yaml.
func startEtcd(t *testing.T, program string) (members []*exec.Cmd, client *clientv3.Client, config string) {
	t.Helper()
	dir := t.TempDir()
	cert, key := writeEtcdCertificate(t, dir)
	var urls, peers, cluster []string
	for i := range 3 {
		urls, peers = append(urls, "https://"+harness.FreeAddress(t)), append(peers, "https://"+harness.FreeAddress(t))
		cluster = append(cluster, fmt.Sprintf("etcd-%d=%s", i, peers[i]))
	}

	for i := range 3 {
		name, out := fmt.Sprintf("etcd-%d", i), &harness.Output{}
		cmd := exec.Command(program, "--name="+name, "--data-dir="+filepath.Join(dir, name),
			"--initial-cluster="+strings.Join(cluster, ","), fmt.Sprint("--quota-backend-bytes=", etcdQuota),
			"--listen-client-urls="+urls[i], "--advertise-client-urls="+urls[i], "--listen-peer-urls="+peers[i],
			"--initial-advertise-peer-urls="+peers[i],
			"--cert-file="+cert, "--key-file="+key, "--trusted-ca-file="+cert, "--client-cert-auth",
			"--peer-cert-file="+cert, "--peer-key-file="+key, "--peer-trusted-ca-file="+
				cert, "--peer-client-cert-auth")
		cmd.Stdout, cmd.Stderr = out, out
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		members = append(members, cmd)
		t.Cleanup(func() {
			_ = cmd.Process.Kill() // the test may have killed this member already
			_ = cmd.Wait()
			if t.Failed() {
				t.Logf("last output of %s:\n%s", name, harness.Tail(out.String(), 20))
			}
		})
	}

	pair, err := tls.LoadX509KeyPair(cert, key)
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AddCert(pair.Leaf)
	client, err = clientv3.New(clientv3.Config{Endpoints: urls, Logger: zap.NewNop(),
		TLS: &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })

	return members, client, fmt.Sprintf(
		"store:\n  engine: etcd\n  endpoints: [%s]\n  tls: {ca_file: %s, cert_file: %s, key_file: %s}\n",
		strings.Join(urls, ", "), cert, cert, key)
}

// writeEtcdCertificate writes one self-signed certificate that all members and clients share.
func writeEtcdCertificate(t *testing.T, dir string) (cert, key string) {
	t.Helper()
	shared := certtest.SelfSigned(&x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "iapmesh"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		KeyUsage:              x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true, IsCA: true, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	})

	cert, key = filepath.Join(dir, "etcd.pem"), filepath.Join(dir, "etcd.key")
	must.Do(t, os.WriteFile(cert, []byte(shared.PEM), 0o600),
		os.WriteFile(key, []byte(shared.KeyPEM), 0o600))
	return cert, key
}
