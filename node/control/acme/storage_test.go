package acme_test

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"log/slog"
	"math/big"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/acme"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// The previous leader stopped after it stored a new private key but before it stored the certificate.
// certmagic renews such a mismatched pair only if its JSON metadata is missing, so the new leader must
// delete the metadata.
func TestNewLeaderReplacesHalfWrittenCertificate(t *testing.T) {
	t.Parallel()
	chain, key := newKeyPair()
	_, other := newKeyPair()
	const site = "acme:certificates:127.0.0.1-1-dir:%:%"
	named := func(host string) string { return strings.ReplaceAll(site, "%", host) }
	deleted := make(chan []string, 1)
	files := &fakeSecretStore{settings: resource.ACME{DirectoryURL: "https://127.0.0.1:1/dir",
		Hosts: []string{"half.example.org", "whole.example.org"}}, values: map[string][]byte{},
		onDelete: func(names []string) { deleted <- names }}
	files.values["control/"+named("gone.example.org")+".json"] = []byte("{}") // no route has this host
	for host, private := range map[string][]byte{"whole.example.org": key, "half.example.org": other} {
		name := named(host)
		files.values["proxies/"+name+".crt"], files.values["proxies/"+name+".key"] = chain, private
		files.values["control/"+name+".json"] = []byte("{}")
	}

	ctx, stop := context.WithCancel(t.Context())
	ended := files.manage(ctx)
	want := []string{named("gone.example.org") + ".json", named("half.example.org") + ".json"}
	if got := <-deleted; !slices.Equal(got, want) {
		t.Errorf("deleted secrets = %q, want %q", got, want)
	}

	stop()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}

// certmagic looks for its metadata only when it starts, and the leader deletes the metadata while it
// re-encrypts certificates. So certmagic must not start until the re-encryption is done.
func TestCertmagicWaitsUntilCertificatesAreReencrypted(t *testing.T) {
	t.Parallel()
	for waiting, want := range map[string]int{"acme:certificates:ca:app:app.key": 0, "user-token": 1} {
		v := (&fakeSecretStore{settings: resource.ACME{Hosts: []string{"app.example.org"}}, version: 1,
			values: map[string][]byte{"proxies/" + waiting: nil}}).Load()
		proxies := v.Keyring.Groups[keyring.GroupProxies]
		proxies.Name, proxies.EarlierKeys = keyring.GroupProxies, []keyring.EarlierKey{{Exposed: true}}
		m := acme.New(acme.Config{Leading: func() (store.Term, time.Time) { return 1, time.Time{} },
			Views: oneView{v}})
		if got := m.Hosts(); len(got) != want {
			t.Errorf("while secret %s is still encrypted with the earlier key, Hosts = %q, want %d hosts", waiting, got, want)
		}
	}
}

type oneView struct{ v *state.View }

func (o oneView) Load() *state.View      { return o.v }
func (oneView) Changed() <-chan struct{} { return nil }

// newKeyPair returns a self-signed certificate and its private key, both in PEM.
func newKeyPair() (chain, key []byte) {
	c := certtest.SelfSigned(&x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)})
	return []byte(c.PEM), []byte(c.KeyPEM)
}

// The test stops the manager after it has stored a new private key and before it stores the certificate.
// The write must still complete.
func TestCertificateWriteCompletesDespiteShutdown(t *testing.T) {
	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_VA_ALWAYS_VALID", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	for name, revoked := range map[string]bool{"the leader stops": false, "a proxy is revoked": true} {
		t.Run(name, func(t *testing.T) { checkCertificateWriteCompletes(t, revoked) })
	}
}

func checkCertificateWriteCompletes(t *testing.T, revoked bool) {
	t.Helper()
	const closedPort = "127.0.0.1:1"
	ca := startCA(t, closedPort, closedPort, closedPort, time.Hour)
	ctx, stop := context.WithCancel(t.Context())
	end := make(chan string, 3)
	files := &fakeSecretStore{settings: resource.ACME{DirectoryURL: ca.URL + "/dir", Hosts: []string{"app.example.org"},
		CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Certificate().Raw}))},
		values: map[string][]byte{},
		onPut: func(s *fakeSecretStore, name string) {
			if strings.HasPrefix(name, "acme:certificates:") && strings.HasSuffix(name, ".key") {
				if revoked {
					s.version++
				}
				stop()
			}
		},
		onObtained: func() { end <- "written" },
		onDelete: func(names []string) {
			if strings.HasPrefix(names[0], "acme:certificates:") {
				end <- "deleted"
			}
		}}

	ended := files.manage(ctx)
	if got := <-end; got != "written" {
		t.Errorf("the certificate was %s, want written", got)
	}

	hasMetadata := false
	for at := range files.Load().Keyring.Secrets {
		hasMetadata = hasMetadata || strings.HasPrefix(at, "control/acme:certificates:")
	}
	if hasMetadata == revoked {
		t.Errorf("certmagic metadata exists = %t, want it missing only after a revocation, so that the next leader replaces the private key",
			hasMetadata)
	}
	if err := <-ended; err != nil {
		t.Error(err)
	}
}

// fakeSecretStore holds the secrets of a mesh in memory, and acts as the leader's view and writer.
type fakeSecretStore struct {
	settings   resource.ACME
	onPut      func(s *fakeSecretStore, name string) // optional; called with mu held
	onObtained func()
	onDelete   func(names []string)
	mu         sync.Mutex
	values     map[string][]byte // by recipient group and name; guarded by mu
	version    uint32            // version of the proxies' group key; guarded by mu
}

// manage runs a Manager until ctx ends.
func (s *fakeSecretStore) manage(ctx context.Context) (ended <-chan error) {
	m := acme.New(acme.Config{Leading: func() (store.Term, time.Time) { return 1, time.Time{} }, Views: s,
		Opener: s, Writer: s, Record: func(context.Context, string) { s.onObtained() }, Logger: slog.New(slog.DiscardHandler)})
	end := make(chan error, 1)
	go func() { end <- m.Run(ctx) }()
	return end
}

func (s *fakeSecretStore) Load() *state.View {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := map[string]*keyring.Secret{}
	for at := range s.values {
		group, name, _ := strings.Cut(at, "/")
		all[at] = &keyring.Secret{RecipientGroup: group, Name: name}
	}
	return &state.View{Config: &resource.Configuration{Settings: &resource.Settings{ACME: &s.settings}},
		Keyring: &keyring.Snapshot{Contents: keyring.Contents{Secrets: all,
			Groups: map[string]*keyring.RecipientGroup{keyring.GroupProxies: {Version: s.version}}}}}
}

func (s *fakeSecretStore) Changed() <-chan struct{} { return nil }

func (s *fakeSecretStore) Open(_ *keyring.Snapshot, group, name string) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if value := s.values[group+"/"+name]; value != nil {
		return value, nil
	}
	return nil, fault.New(fault.NotFound, "no secret %s", name)
}

func (s *fakeSecretStore) CatchUp(context.Context) error { return nil }

func (s *fakeSecretStore) PutACME(ctx context.Context, group, name string, value []byte, _ bool) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.values[group+"/"+name] = value
	if s.onPut != nil {
		s.onPut(s, name)
	}
	return nil
}

func (s *fakeSecretStore) DeleteACME(_ context.Context, group string, names []string) error {
	s.mu.Lock()
	for _, name := range names {
		delete(s.values, group+"/"+name)
	}
	s.mu.Unlock()
	s.onDelete(names)
	return nil
}
