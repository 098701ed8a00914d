package acme_test

import (
	"context"
	"encoding/pem"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func storedCertificate(name string) string {
	return "acme:certificates:ca:" + name + ":" + name + ".crt"
}

func TestHostKeepsCertificateUntilWildcardIsObtained(t *testing.T) {
	t.Parallel()
	covered, unused := storedCertificate("app.example.org"), storedCertificate("a.b.example.org")
	deleted := make(chan []string, 1)
	files := &fakeSecretStore{
		settings: resource.ACME{DirectoryURL: "https://127.0.0.1:1/dir", Hosts: []string{"*.example.org"}},
		values:   map[string][]byte{"proxies/" + covered: {}, "proxies/" + unused: {}},
		onDelete: func(names []string) { deleted <- names },
	}

	ctx, stop := context.WithCancel(t.Context())
	ended := files.manage(ctx)
	if got := <-deleted; len(got) != 1 || got[0] != unused {
		t.Errorf("deleted secrets = %q, want only %q", got, unused)
	}

	stop()
	must.Do(t, <-ended)
}

func TestWildcardIsDeletedAfterItsHostsHaveCertificates(t *testing.T) {
	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_VA_ALWAYS_VALID", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	const closedPort = "127.0.0.1:1"
	ca := startCA(t, closedPort, closedPort, closedPort, time.Hour)

	events := make(chan string, 2)
	files := &fakeSecretStore{
		settings: resource.ACME{DirectoryURL: ca.URL + "/dir", Hosts: []string{"app.example.org"},
			CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Certificate().Raw}))},
		values:     map[string][]byte{"proxies/" + storedCertificate("wildcard_.example.org"): {}},
		onObtained: func() { events <- "obtained" },
		onDelete: func(names []string) {
			if strings.Contains(names[0], "wildcard_") {
				events <- "deleted"
			}
		},
	}

	ctx, stop := context.WithCancel(t.Context())
	ended := files.manage(ctx)
	if first, second := <-events, <-events; first != "obtained" || second != "deleted" {
		t.Errorf("events were %s and then %s, want obtained and then deleted", first, second)
	}

	stop()
	must.Do(t, <-ended)
}
