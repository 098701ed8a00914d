package acme_test

import (
	"context"
	"encoding/pem"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/caddyserver/certmagic"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/control/acme"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// trustingCA returns a CA that accepts every challenge without validating it.
func trustingCA(t *testing.T, keys map[string]string) http.Handler {
	t.Helper()
	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_VA_ALWAYS_VALID", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	const closedPort = "127.0.0.1:1"
	return newCA(t, closedPort, closedPort, closedPort, time.Hour, keys)
}

// failingOnce is a secret store whose first CatchUp call fails, as if there were no quorum.
type failingOnce struct {
	*fakeSecretStore
	failed atomic.Bool
}

func (f *failingOnce) CatchUp(context.Context) error {
	if f.failed.CompareAndSwap(false, true) {
		return errors.New("no quorum")
	}
	return nil
}

// Two test CAs stand in for Let's Encrypt and its staging CA. Only the production CA has an outage.
func TestCertificateIsObtainedAfterCAOutage(t *testing.T) {
	const outage = 12 // number of failing requests; each attempt makes several
	var requests atomic.Int32
	working := trustingCA(t, nil)
	ca := serveCA(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if requests.Add(1) <= outage {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		working.ServeHTTP(w, r)
	}))

	defaults := &certmagic.DefaultACME
	production, staging := defaults.CA, defaults.TestCA
	defaults.CA, defaults.TestCA = ca.URL+"/dir", serveCA(t, trustingCA(t, nil)).URL+"/dir"
	t.Cleanup(func() { defaults.CA, defaults.TestCA = production, staging })

	files := &fakeSecretStore{values: map[string][]byte{}, onDelete: func([]string) {}, settings: resource.ACME{
		DirectoryURL: ca.URL + "/dir", Hosts: []string{"app.example.org"},
		CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Certificate().Raw}))}}
	obtained := make(chan struct{})
	m := acme.New(acme.Config{Leading: func() (store.Term, time.Time) { return 1, time.Time{} }, Views: files,
		Opener: files, Writer: &failingOnce{fakeSecretStore: files}, Logger: slog.New(slog.DiscardHandler),
		Record: func(context.Context, string) { close(obtained) }})
	m.SetShortestPause(time.Millisecond)

	ctx, stop := context.WithTimeout(t.Context(), 2*time.Minute)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- m.Run(ctx) }()

	select {
	case <-obtained:
	case <-ctx.Done():
		t.Errorf("timed out without a certificate after %d requests to the CA", requests.Load())
	}
	if left := m.Warnings(); len(left) > 0 || requests.Load() <= outage {
		t.Errorf("after %d requests, warnings = %v; want more than 12 requests and no warnings", requests.Load(), left)
	}

	stop()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}

func TestExternalAccountBindingWarnsUntilHMACKeyIsValid(t *testing.T) {
	tier.Long(t)

	const host, key = "app.example.org", "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9w-_"
	ca := serveCA(t, trustingCA(t, map[string]string{"kid-1": key + "AQ"}))
	mesh := nodetest.Start(t, "eu-west")

	awaitWarning := func(text string) {
		t.Helper()
		mesh.Eventually("the status says "+text, func() bool {
			return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
				return w.Subject == host && strings.Contains(w.Text, text)
			})
		})
	}
	setHMACKey := func(value string) {
		t.Helper()
		err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewConfigServiceClient(conn).SetSecret(ctx,
				&iapmeshv1.SetSecretRequest{Name: "eab", Value: []byte(value)}, o...)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}

	mesh.Apply(ca.settings(host))
	awaitWarning("set acme.external_account")

	mesh.Apply(strings.Replace(ca.settings(host), "acme:\n",
		"acme:\n  external_account: {key_id: kid-1, hmac_key: {secret: eab}}\n", 1))
	awaitWarning("iapmesh set secret eab")

	setHMACKey("not base64!")
	awaitWarning("secret eab is not base64url-encoded")
	setHMACKey(key)
	awaitWarning("registering account")

	setHMACKey(strings.NewReplacer("-", "+", "_", "/").Replace(key) + "AQ==\n")
	mesh.Eventually("the node serves a certificate from the CA", func() bool {
		return ca.servedByAllNodes(mesh, host)
	})

	err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(conn).DeleteSecret(ctx,
			&iapmeshv1.DeleteSecretRequest{Name: "eab"}, o...)
		return err
	})
	if err == nil || !strings.Contains(err.Error(), "refers to it") {
		t.Errorf("delete a secret that Settings refers to: got error %v, want one containing \"refers to it\"", err)
	}
}
