package integration_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// secrets holds the secrets to search for, by name. For each, material is the unsealed data in which it
// must be found, which proves that the search works.
type secrets struct {
	t        *testing.T
	wanted   map[string][]byte
	material map[string][]byte
}

func (s *secrets) want(name string, secret, material []byte) {
	s.t.Helper()
	if len(secret) < 16 {
		s.t.Fatalf("the secret %s has only %d bytes, want at least 16 so that it cannot match by chance", name, len(secret))
	}
	s.wanted[name], s.material[name] = secret, material
}

// stolenDir is a thief's copy of one node's data directory, together with the seal that the test uses to
// find the secrets in it.
type stolenDir struct {
	t      *testing.T
	config node.Config // the original node's configuration
	dir    string      // the thief's copy, without the key file
	loot   stolenFiles
	sealer *seal.Sealer
	public struct {
		NodeID      string   `json:"node_id"`
		MeshID      string   `json:"mesh_id"`
		Certificate []byte   `json:"certificate"`
		Bundle      [][]byte `json:"bundle"`
	}
	keys struct{ Node, Session, Sealing []byte }
	secrets
}

// stealDataDir copies the data directory of a stopped node without its seal key file, as if that were kept
// elsewhere, and collects the node's own secrets.
func stealDataDir(t *testing.T, r *nodetest.Region) *stolenDir {
	t.Helper()
	s := &stolenDir{t: t, config: r.Config(), dir: filepath.Join(t.TempDir(), "stolen"),
		secrets: secrets{t, map[string][]byte{}, map[string][]byte{}}}
	var err error
	if s.sealer, err = seal.Open(t.Context(), s.config.DataDir, nil); err != nil {
		t.Fatal(err)
	}

	keyFile := filepath.Join(s.config.DataDir, "seal.key")
	key, err := os.ReadFile(keyFile)
	if err != nil {
		t.Fatal(err)
	}
	s.want("the key of the seal", key, key)

	if err := firstError(os.Rename(keyFile, filepath.Join(t.TempDir(), "seal.key")),
		os.CopyFS(s.dir, os.DirFS(s.config.DataDir))); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(s.dir, 0o700); err != nil {
		t.Fatal(err)
	}

	s.loot = stealFiles(t, s.dir)
	if err := json.Unmarshal(s.loot["node.json"], &s.public); err != nil {
		t.Fatal(err)
	}
	opened := s.open("keys.sealed", "iapmesh/node-keys/v1")
	if err := json.Unmarshal(opened, &s.keys); err != nil {
		t.Fatal(err)
	}
	s.want("node key", s.keys.Node, opened)
	s.want("first session key", s.keys.Session, opened)
	s.want("sealing key", s.keys.Sealing, opened)

	for name := range s.loot {
		kid, ok := strings.CutPrefix(strings.TrimSuffix(name, ".key"), "session-keys/")
		if !ok {
			continue
		}
		opened := s.open(name, "iapmesh/session-key/v1/"+s.public.NodeID+"/"+kid)
		var f struct{ Seed []byte }
		if err := json.Unmarshal(opened, &f); err != nil {
			t.Fatal(err)
		}
		s.want("session key "+kid, f.Seed, opened)
	}

	for name := range s.loot {
		if context, ok := s.rotateContext(name); ok {
			s.wantPendingRotationSecret(s.open(name, context))
		}
	}
	return s
}

// rotateContext returns the encryption context of a file that holds the secret of a key rotation in
// progress, and reports whether the file is of that kind.
func (s *stolenDir) rotateContext(file string) (string, bool) {
	predecessor, ok := strings.CutPrefix(strings.TrimSuffix(file, ".sealed"), "rotate/")
	return "iapmesh/rotate/v1/" + s.public.NodeID + "/" + predecessor, ok
}

func (s *stolenDir) wantPendingRotationSecret(opened []byte) {
	s.t.Helper()
	var e struct{ Secret string }
	if err := json.Unmarshal(opened, &e); err != nil {
		s.t.Fatal(err)
	}
	secret, err := keyring.ParseSecret(e.Secret)
	if err != nil {
		s.t.Fatal(err)
	}
	s.want("secret on its way", []byte(e.Secret)[len("iapk_")+17:], opened)
	// The file has the key in base62, so the raw seed serves as its own material.
	s.want("seed of a secret on its way", secret.PrivateKey().Seed(), secret.PrivateKey().Seed())
}

func firstError(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

// open decrypts a file with the node's real seal.
func (s *stolenDir) open(name, context string) []byte {
	s.t.Helper()
	opened, err := s.sealer.Open(s.loot[name], []byte(context))
	if err != nil {
		s.t.Fatalf("decrypt %s with the node's own seal: %v", name, err)
	}
	return opened
}

// noTransport is a Raft transport for an engine that is opened but never run.
type noTransport struct{ raftstore.Transport }

// Close implements raftstore.Transport.
func (noTransport) Close() error { return nil }

// raftIn opens the engine in a data directory.
func (s *stolenDir) raftIn(dir string, sealer *seal.Sealer) (*raftstore.Store, error) {
	return s.engineIn(filepath.Join(dir, "raft"), sealer)
}

func (s *stolenDir) engineIn(dir string, sealer *seal.Sealer) (*raftstore.Store, error) {
	return raftstore.Open(raftstore.Config{Dir: dir, NodeID: s.public.NodeID, Seal: sealer,
		Transport: noTransport{}})
}

// replicaIn opens the replica in a data directory.
func (s *stolenDir) replicaIn(dir string, sealer *seal.Sealer) (*replica.Replica, error) {
	return replica.Open(replica.Config{
		Dir: filepath.Join(dir, "replica"), MeshID: s.public.MeshID, Seal: sealer,
		Dial: func(context.Context) (iapmeshv1.MeshServiceClient, string, error) {
			return nil, "", fault.New(fault.Unavailable, "it never runs")
		},
	})
}

// wantState adds every secret in the replicated state to the search, after decrypting it with this node's
// sealing key.
func (s *stolenDir) wantState(reader store.Reader) {
	s.t.Helper()
	ctx, cancel := context.WithCancel(s.t.Context())
	source := state.NewSource(reader, slog.New(slog.DiscardHandler))
	ended := make(chan error, 1)
	go func() { ended <- source.Run(ctx) }()
	v, err := source.Wait(ctx, func(*state.View) bool { return true })
	cancel()
	<-ended
	if err != nil {
		s.t.Fatal(err)
	}

	key, err := seal.ParseSealingKey(s.keys.Sealing)
	if err != nil {
		s.t.Fatal(err)
	}
	member := seal.Member{Node: s.public.NodeID, Key: key}
	for name, secret := range v.Keyring.Secrets {
		plain, err := member.Open(v.Keyring, secret.RecipientGroup, secret.Name)
		if err != nil {
			s.t.Fatalf("decrypt the secret %s with the node's own key: %v", name, err)
		}
		s.want("secret "+name, plain, plain)
		for i, part := range keysIn(plain) {
			s.want(fmt.Sprintf("secret %s, key %d", name, i), part, plain)
		}
	}
}

// keysIn finds key material within a secret that is PKCS #8 or JSON.
func keysIn(plain []byte) (out [][]byte) {
	if key, err := x509.ParsePKCS8PrivateKey(plain); err == nil {
		if key, ok := key.(*ecdsa.PrivateKey); ok {
			if scalar, err := key.Bytes(); err == nil {
				out = append(out, scalar)
			}
		}
	}

	var v any
	if json.Unmarshal(plain, &v) != nil {
		return out
	}
	var walk func(any)
	walk = func(v any) {
		switch v := v.(type) {
		case []any:
			for _, e := range v {
				walk(e)
			}
		case map[string]any:
			for _, e := range v {
				walk(e)
			}
		case string:
			if key, err := base64.StdEncoding.DecodeString(v); err == nil && len(key) >= 16 {
				out = append(out, key)
			}
		}
	}
	walk(v)
	return out
}

// checkSearchesFor checks that, for each name, the search includes a secret whose name begins with it.
func (s *stolenDir) checkSearchesFor(names ...string) {
	s.t.Helper()
	for _, name := range names {
		found := false
		for have := range s.wanted {
			found = found || strings.HasPrefix(have, name)
		}
		if !found {
			s.t.Errorf("the search includes no secret whose name begins with %q", name)
		}
	}
}

// checkNoSecretsReadable checks that no stolen file contains a secret, and that the search does find each
// secret in its unsealed data.
func (s *stolenDir) checkNoSecretsReadable() {
	s.t.Helper()
	for name, secret := range s.wanted {
		if findEncoded(s.material[name], secret) == "" {
			s.t.Errorf("the search does not find the %s even in its unsealed data, so it proves nothing", name)
		}
		for file, data := range s.loot {
			if how := findEncoded(data, secret); how != "" {
				s.t.Errorf("the stolen file %s contains the %s (encoding: %s)", file, name, how)
			}
		}
	}

	table := dataDirectory()
	for file, data := range s.loot {
		for _, known := range []string{nodetest.EchoHost, nodetest.FinanceHost, "ana@example.com", "dev/finance"} {
			if kind, _ := kindOf(table, file); kind == sealed && bytes.Contains(data, []byte(known)) {
				s.t.Errorf("the sealed file %s contains %q in plain text", file, known)
			}
		}
	}
}

// checkCannotUnseal checks that neither a node nor any single store can open the thief's copy, either
// without a seal or with the thief's own seal.
func (s *stolenDir) checkCannotUnseal(part func(dir string, sealer *seal.Sealer) error) {
	s.t.Helper()
	c := s.config
	c.DataDir = s.dir
	if _, err := node.NewIn(s.t.Context(), c, node.Env{}); !fault.Is(err, fault.Invalid) ||
		!strings.Contains(err.Error(), "none of the key providers can unseal it") {
		s.t.Errorf("open the stolen directory without its seal key: got error %v, want Invalid with \"none of the key providers can unseal it\"",
			err)
	}

	own := filepath.Join(s.t.TempDir(), "own")
	thief := newThiefSeal(s.t, own)
	if err := part(s.dir, thief); err == nil {
		s.t.Error("the stolen state opened with the thief's seal, want an error")
	}
	keys, err := session.OpenKeys(session.KeysConfig{Node: s.public.NodeID,
		Dir: filepath.Join(s.dir, "session-keys"), Sealer: thief})
	if err == nil {
		s.t.Errorf("the stolen session keys opened with the thief's seal, want an error: %v", keys)
	}

	for name, data := range s.loot {
		if kind, _ := kindOf(dataDirectory(), name); kind != sealed {
			continue
		}
		rotate, _ := s.rotateContext(name)
		for _, context := range []string{"", "iapmesh/node-keys/v1", "iapmesh/session-key/v1/" + s.public.NodeID,
			rotate} {
			if opened, err := thief.Open(data, []byte(context)); err == nil {
				s.t.Errorf("the stolen file %s decrypted with the thief's seal, want an error: %x", name, opened)
			}
		}
	}

	// Replacing the seal file with the thief's own must not open the data that the real seal encrypted.
	stored, err := os.ReadFile(filepath.Join(own, seal.FileName))
	if err != nil {
		s.t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(s.dir, seal.FileName), stored, 0o600); err != nil {
		s.t.Fatal(err)
	}
	if _, err := node.NewIn(s.t.Context(), c, node.Env{}); err == nil ||
		!strings.Contains(err.Error(), "encrypted with a different key") {
		s.t.Errorf("open the stolen directory with the thief's seal file: got error %v, want \"encrypted with a different key\"",
			err)
	}
}

// newThiefSeal creates a new seal in dir, which the thief controls.
func newThiefSeal(t *testing.T, dir string) *seal.Sealer {
	t.Helper()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	thief, err := seal.Create(t.Context(), dir, []string{seal.KeyFileURL(filepath.Join(dir, "seal.key"))})
	if err != nil {
		t.Fatal(err)
	}
	return thief
}

// dialWithStolenCertificate connects to a control node with the stolen node's certificate and the given
// private key. It returns nil if the control node accepts the connection.
func (s *stolenDir) dialWithStolenCertificate(address string, key ed25519.PrivateKey) error {
	s.t.Helper()
	cert := &tls.Certificate{Certificate: append([][]byte{s.public.Certificate}, s.public.Bundle...),
		PrivateKey: key}
	dialer := &tls.Dialer{Config: &tls.Config{
		InsecureSkipVerify:   true, // a thief has no need to verify the server
		NextProtos:           []string{peer.ProtoMesh},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil },
	}}

	conn, err := dialer.DialContext(s.t.Context(), "tcp", address)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(nodetest.Patience)); err != nil {
		s.t.Fatal(err)
	}
	_, err = conn.Read(make([]byte, 1)) // the server's first frame, or its alert
	return err
}

func TestStolenDataDirectoryRevealsNoSecrets(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	mesh.AwaitVoters()

	// The key file's directory does not exist, so the rotation cannot finish and its secret stays in the data
	// directory.
	edge.RotateIntoFile("spare", filepath.Join(t.TempDir(), "none", "spare.key"))
	mesh.IssueScheduled("spare", mesh.NewSecret().PublicKey(), 4*time.Second, edge)

	ana := edge.SignIn("ana@example.com")
	edge.Serves(ana, http.StatusOK)
	mesh.In("eu-west").Serves(ana, http.StatusOK)
	mesh.Eventually("the aggregator has decisions from both nodes", func() bool {
		nodes := map[string]bool{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision",
			Route: "echo"}) {
			node, _, _ := splitRecordID(r.Id)
			nodes[node] = true
		}
		return len(nodes) == 2
	})

	others := map[string][]byte{"administrator's key": pemBytes(t, mesh.Profile().Key)}
	provisioning, err := keyring.ParseSecret(strings.TrimSpace(mesh.BootstrapKey()))
	if err != nil {
		t.Fatal(err)
	}
	others["provisioning key"] = []byte(provisioning.String())[len("iapk_")+17:]
	others["provisioning key's seed"] = provisioning.PrivateKey().Seed()

	mesh.Eventually("the rotator has stored the secret of a pending rotation", func() bool {
		waiting, err := filepath.Glob(filepath.Join(edge.DataDir(), "rotate", "*.sealed"))
		return err == nil && len(waiting) > 0
	})

	edge.Stop()
	mesh.OutlastSilence()
	proxy := stealDataDir(t, edge)
	r, err := proxy.replicaIn(proxy.config.DataDir, proxy.sealer)
	if err != nil {
		t.Fatal(err)
	}
	proxy.wantState(r)
	if err := r.Close(); err != nil {
		t.Errorf("close the stolen replica: %v", err)
	}

	if err := proxy.dialWithStolenCertificate(mesh.In("eu-west").API(), ed25519.NewKeyFromSeed(proxy.keys.Node)); err != nil {
		t.Fatalf("connect with the stolen node's real key: got error %v, want success, or else the next check proves nothing",
			err)
	}

	_, other, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := proxy.dialWithStolenCertificate(mesh.In("eu-west").API(), other); err == nil ||
		!strings.Contains(err.Error(), "tls:") {
		t.Errorf("connect with the stolen certificate and another key: got error %v, want a TLS error", err)
	}

	// A node that was quarantined while it was off stores that fact in membership.json.
	away := mesh.AddNode("away", "proxy")
	away.Stop()
	away.Quarantine()
	away.Start()
	mesh.Eventually("the quarantined node has written membership.json", func() bool {
		_, err := os.Stat(filepath.Join(away.DataDir(), "membership.json"))
		return err == nil
	})
	away.Stop()
	quarantined := stealDataDir(t, away)

	// A control node that was recovered also keeps its Raft store from before the recovery.
	mesh.In("eu-west").Stop()
	if _, err := mesh.In("eu-west").Recover(); err != nil {
		t.Fatal(err)
	}
	control := stealDataDir(t, mesh.In("eu-west"))
	before, err := filepath.Glob(filepath.Join(control.config.DataDir, "raft.before-recovery-*"))
	if err != nil || len(before) != 1 {
		t.Fatalf("Raft directories from before the recovery = %v (error: %v), want exactly one", before, err)
	}

	for _, dir := range []string{before[0], filepath.Join(control.config.DataDir, "raft")} {
		engine, err := control.engineIn(dir, control.sealer)
		if err != nil {
			t.Fatal(err)
		}
		control.wantState(engine)
		if err := engine.Close(); err != nil {
			t.Errorf("close the stolen Raft store: %v", err)
		}
	}

	common := []string{"node key", "first session key", "sealing key", "session key s-", "secret assert/edge/_/",
		"secret gossip/ring", "secret proxies/handoff", "secret proxies/user-dev-client"}
	proxy.checkSearchesFor(append(common, "secret on its way", "seed of a secret on its way")...)
	control.checkSearchesFor(append(common, "secret control/ca-")...)

	for _, s := range []*stolenDir{proxy, control, quarantined} {
		for name, secret := range others {
			s.want(name, secret, secret)
		}
		for name, secret := range control.wanted { // the other directories must not contain the control node's secrets either
			if s != control {
				s.want("the control node's "+name, secret, control.material[name])
			}
		}
		s.checkNoSecretsReadable()
	}

	proxy.checkCannotUnseal(func(dir string, sealer *seal.Sealer) error {
		_,
			err := proxy.replicaIn(dir, sealer)
		return err
	})
	control.checkCannotUnseal(func(dir string, sealer *seal.Sealer) error {
		_,
			err := control.raftIn(dir, sealer)
		return err
	})
	if _, err := control.engineIn(filepath.Join(control.dir, filepath.Base(before[0])),
		newThiefSeal(t, filepath.Join(t.TempDir(), "own"))); err == nil {
		t.Error("the Raft store from before the recovery opened with the thief's seal, want an error")
	}

	for _, want := range []struct {
		of   *stolenDir
		file string
	}{{proxy, "rotate/*.sealed"}, {quarantined, "membership.json"}, {control,
		"raft.before-recovery-*/wal/*.wal"}, {control, "raft/wal/*.wal"}} {
		if !slices.ContainsFunc(slices.Collect(maps.Keys(want.of.loot)),
			func(name string) bool { ok, err := path.Match(want.file, name); return ok && err == nil }) {
			t.Errorf("no stolen file matches %s, so that kind of file was not searched", want.file)
		}
	}

	// The data that SECURITY.md lists as unencrypted must be readable: the audit log of decisions, and the
	// node's identity.
	for _, s := range []*stolenDir{proxy, control} {
		if !bytes.Contains(s.loot.of(auditLog), []byte(ana.Subject)) {
			t.Error("the stolen audit log does not contain the user's subject, although SECURITY.md says that it does, so the search proves nothing")
		}
		if !bytes.Contains(s.loot.of(public), []byte(s.public.NodeID)) {
			t.Error("the public files do not contain the node's ID, want it in node.json")
		}
	}
}

func pemBytes(t *testing.T, text string) []byte {
	t.Helper()
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		t.Fatal("the key is not in PEM format")
	}
	return block.Bytes[len(block.Bytes)-ed25519.SeedSize:] // PKCS #8 ends with the seed
}
