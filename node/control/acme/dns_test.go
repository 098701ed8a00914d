package acme_test

import (
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/miekg/dns"

	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control/acme"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// tsigKey signs dynamic updates for the test's DNS server.
const tsigKey = "bm90IGEgc2VjcmV0IGluIGEgdGVzdA=="

func TestWildcardCertificateIsObtainedWithDNSChallenge(t *testing.T) {
	tier.Long(t)

	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	dir := t.TempDir()
	key, written := filepath.Join(dir, "tsig"), filepath.Join(dir, "written")
	if err := os.WriteFile(key, []byte(tsigKey), 0o600); err != nil {
		t.Fatal(err)
	}

	zone := &zone{file: written}
	names := zone.start(t)
	for name, by := range map[string]acme.DNS{
		"RFC 2136": {Server: names, KeyName: "iapmesh", Key: credential.Credential{File: key}},
		"command":  {Command: []string{"/bin/sh", "-c", `echo "$1 $2 $3" >>"$0"`, written}},
	} {
		t.Run(name, func(t *testing.T) {
			mesh := nodetest.Start(t, "eu-west")
			eu := mesh.In("eu-west")
			eu.Stop()
			eu.Configure(func(c *node.Config) { c.Control.DNSChallenge = by })
			eu.Start()
			eu.AwaitReady()

			const closedPort = "127.0.0.1:1"
			ca := startCA(t, names, closedPort, closedPort, time.Hour)
			mesh.Apply(ca.settings(`"*.apps.example.org"`))
			mesh.Eventually("the node serves the wildcard certificate", func() bool {
				return ca.servedByAllNodes(mesh, "any.apps.example.org")
			})
			mesh.Eventually("the challenge's TXT record has been removed", func() bool { return len(zone.texts("_acme-challenge.apps.example.org.")) == 0 })
		})
	}
}

// zone is the DNS zone example.org. It accepts TSIG-signed dynamic updates, and updates that a command has
// written to a file.
type zone struct {
	file    string
	mu      sync.Mutex
	updated []string // "present NAME VALUE" or "cleanup NAME VALUE"; guarded by mu
}

// texts returns the values of a name's TXT records.
func (z *zone) texts(name string) []string {
	z.mu.Lock()
	defer z.mu.Unlock()

	file, _ := os.ReadFile(z.file) // the file does not exist until the command has run
	left := map[string]bool{}
	for _, line := range append(strings.Split(string(file), "\n"), z.updated...) {
		if part := strings.Fields(line); len(part) == 3 && dns.Fqdn(part[1]) == name {
			if left[part[2]] = part[0] == "present"; !left[part[2]] {
				delete(left, part[2])
			}
		}
	}

	var out []string
	for value := range left {
		out = append(out, value)
	}
	return out
}

func (z *zone) start(t *testing.T) string {
	t.Helper()
	return serveDNS(t, func(w dns.ResponseWriter, q, m *dns.Msg) {
		asked := q.Question[0]
		soa, err := dns.NewRR("example.org. 60 IN SOA ns.example.org. ops.example.org. 1 60 60 60 60")
		if err != nil {
			t.Error(err)
		}

		switch {
		case q.Opcode == dns.OpcodeUpdate:
			if q.IsTsig() == nil || w.TsigStatus() != nil || asked.Name != "example.org." {
				m.Rcode = dns.RcodeRefused
				return
			}
			z.mu.Lock()
			defer z.mu.Unlock()
			for _, rr := range q.Ns {
				action := "present"
				if rr.Header().Class == dns.ClassNONE {
					action = "cleanup"
				}
				z.updated = append(z.updated, action+" "+rr.Header().Name+" "+rr.(*dns.TXT).Txt[0])
			}
			m.SetTsig(q.IsTsig().Hdr.Name, dns.HmacSHA256, 300, int64(q.IsTsig().TimeSigned))
		case asked.Qtype == dns.TypeSOA:
			m.Ns = append(m.Ns, soa)
		case asked.Qtype == dns.TypeTXT:
			for _, value := range z.texts(asked.Name) {
				m.Answer = append(m.Answer, &dns.TXT{Txt: []string{value}, Hdr: dns.RR_Header{Name: asked.Name,
					Rrtype: dns.TypeTXT, Class: dns.ClassINET}})
			}
		}
	})
}
