package node_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/buckettest"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

func TestCheckReportsUnusableBucketCredentialAndCAFiles(t *testing.T) {
	t.Parallel()
	key := node.Credential{File: buckettest.File(t, "key")}
	var c node.Config
	c.Audit.Bucket = collect.Bucket{URL: "s3://logs", Endpoint: "https://127.0.0.1:1", AccessKeyID: key,
		SecretAccessKey: key}
	if err := c.Check(); err != nil {
		t.Fatal(err)
	}

	c.Audit.Bucket.SecretAccessKey.File += ".missing"
	c.Audit.Bucket.CAFile = key.File
	for _, want := range []string{"audit.bucket.secret_access_key", "no PEM certificate"} {
		if err := c.Check(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Check with bad bucket files = %v, want an error containing %q", err, want)
		}
	}
}

func TestDialOutConfigRejectsInboundListenersAndNonProxyRoles(t *testing.T) {
	t.Parallel()
	for more, want := range map[string]string{
		"listen: {ops: '127.0.0.1:9464'}":     "",
		"roles: [proxy, aggregator]":          "dial_out: roles must be [proxy]",
		"listen: {mesh: '127.0.0.1:7443'}":    "listen.mesh: remove it",
		"listen: {gossip: '127.0.0.1:7946'}":  "listen.gossip: remove it",
		"listen: {proxy: '127.0.0.1:443'}":    "listen.proxy: remove it",
		"advertise: {mesh: 'plant.test:443'}": "advertise.mesh: remove it",
	} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader("name: a\nregion: plant\ndial_out: true\n"+more))
		if err != nil {
			t.Fatal(err)
		}

		if err := c.Validate(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("Validate with %q = %v, want %q (empty means no error)", more, err, want)
		}
	}
}

func TestValidateRejectsMalformedEntranceOrEntranceWithoutDialOut(t *testing.T) {
	t.Parallel()
	for more, want := range map[string]string{
		"dial_out: true\nentrance: sites.example.com":         "",
		"dial_out: true\nentrance: '[2001:db8::1]:8443'":      "",
		"dial_out: true\nentrance: https://sites.example.com": "expected a host name",
		"dial_out: true\nentrance: '*.example.com'":           "expected a host name",
		"dial_out: true\nentrance: sites.example.com:0":       "expected a host name",
		"entrance: sites.example.com":                         "only a proxy with dial_out",
	} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader("name: a\nregion: plant\n"+more))
		if err != nil {
			t.Fatal(err)
		}

		if err := c.Validate(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("Validate with %q = %v, want %q (empty means no error)", more, err, want)
		}
	}
}

func TestParseSettingsRejectsInvalidEntranceAddress(t *testing.T) {
	t.Parallel()
	for name, valid := range map[string]bool{"sites.example.com": true, "sites.example.com:443": true,
		"https://sites.example.com": false, "0.0.0.0:443": false} {
		_, err := resource.Parse("mesh.yaml", []byte("{kind: Settings, name: mesh, issuer: 'https://a.example.com', "+
			"sign_in_host: a.example.com, entrance: '"+name+"'}"))
		if (err == nil) != valid {
			t.Errorf("Settings with entrance %s: got error %v, want valid = %v", name, err, valid)
		}
	}
}

func TestConfigAllowsOnlyNonSecretKeyInline(t *testing.T) {
	t.Parallel()
	secret, err := keyring.GenerateKey([32]byte{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	public := secret.AsPublic().String()

	for yaml, wantText := range map[string]string{
		"join: {key: {text: " + public + "}, token: {file: t}}":                      "",
		"join: {key: {text: " + secret.String() + "}}":                               "begins with iapj_",
		"join: {key: {text: " + public + ", file: k}}":                               "exactly one of text",
		"join: {token: {file: t, command: [c]}}":                                     "not both",
		"tracing: {otlp: 'https://otlp.example.com', token: {text: " + public + "}}": "secrets are not allowed in this file",
	} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader(
			"name: px\nregion: eu\nlisten: {mesh: '127.0.0.1:1', proxy: '127.0.0.1:2'}\n"+yaml))
		if err == nil {
			err = c.Validate()
		}

		if got := fmt.Sprint(err); (err == nil) != (wantText == "") || !strings.Contains(got, wantText) ||
			strings.Contains(got, secret.String()) {
			t.Errorf("config %s: got error %v, want %q (empty means no error) without the secret", yaml, err, wantText)
		}
	}
}

func TestJoinTokenErrorsDoNotLeakToken(t *testing.T) {
	t.Parallel()
	const token = "eyJoZWFk.cGF5bG9hZA.c2lnbmF0dXJl"
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte(token+"\n"), 0o644); err != nil {
		t.Fatal(err)
	}

	sh := func(script string) node.JoinToken { return node.JoinToken{Command: []string{"sh", "-c", script, file}} }
	for _, from := range []node.JoinToken{{File: file}, sh("cat $0")} {
		if got, err := from.Read(t.Context()); got != token || err != nil {
			t.Errorf("Read from %v = %q, %v; want the token", from, got, err)
		}
	}

	for wantText, from := range map[string]node.JoinToken{
		"no such file":                {File: file + "2"},
		"exit status 3":               sh("cat $0; cat $0 >&2; exit 3"),
		"not a single JSON Web Token": sh("echo token: $(cat $0)"),
		"more than 8192 bytes":        sh("cat $0; printf %09000d 0"),
	} {
		_, err := from.Read(t.Context())
		if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), wantText) || strings.Contains(err.Error(), "cGF5") {
			t.Errorf("Read returned error %v, want Unavailable containing %q and no part of the token", err, wantText)
		}
	}
}

func TestFilesWithBOMOrUTF16AreAccepted(t *testing.T) {
	t.Parallel()
	pair := certtest.SelfSigned(&x509.Certificate{DNSNames: []string{"a.example.com"}})
	cert, key := []byte(pair.PEM), []byte(pair.KeyPEM)

	for name, save := range map[string]func([]byte) []byte{
		"BOM": func(text []byte) []byte { return slices.Concat([]byte("\uFEFF"), text) },
		"UTF-16": func(text []byte) []byte {
			return slices.Concat([]byte{0xff, 0xfe}, bytes.Join(bytes.Split(text, nil), []byte{0}), []byte{0})
		},
	} {
		file := func(joined ...[]byte) string {
			var data []byte
			for _, text := range joined {
				data = append(data, save(text)...)
			}
			path := filepath.Join(t.TempDir(), "file")
			if err := os.WriteFile(path, data, 0o600); err != nil {
				t.Fatal(err)
			}
			return path
		}

		files := []proxy.CertificateFiles{{CertFile: file(cert, cert), KeyFile: file(key)}}
		loaded, err := proxy.LoadCertificates(files, nil, nil)
		if err != nil {
			t.Fatalf("%s: LoadCertificates: %v", name, err)
		}
		chain, err := loaded.GetCertificate(&tls.ClientHelloInfo{ServerName: "a.example.com"})
		if err != nil || len(chain.Certificate) != 2 {
			t.Errorf("%s: GetCertificate gave error %v or the wrong chain, want a chain of two certificates", name, err)
		}

		store := node.Store{Endpoints: []string{"https://127.0.0.1:2379"}}
		store.TLS.CAFile, store.TLS.CertFile, store.TLS.KeyFile = file(cert), file(cert), file(key)
		if _, err := store.EtcdConfig("n", "127.0.0.1:1"); err != nil {
			t.Errorf("%s: EtcdConfig: %v", name, err)
		}

		if got, err := (node.Credential{File: file([]byte("token\r\n"))}).Read(); got != "token" {
			t.Errorf("%s: credential = %q, %v; want \"token\"", name, got, err)
		}
		if got, err := node.ReadConfig("f", bytes.NewReader(save([]byte("name: n\r\n")))); got.Name != "n" {
			t.Errorf("%s: name in node.yaml = %q, error %v; want \"n\"", name, got.Name, err)
		}
		if got, err := profile.Parse(save([]byte(`{"roots": "r"}`))); err != nil || got.Roots != "r" {
			t.Errorf("%s: profile.Parse gave error %v or the wrong roots, want \"r\"", name, err)
		}
	}
}

func TestConfigParsesSizeAndDurationUnits(t *testing.T) {
	t.Parallel()
	c, err := node.ReadConfig("f", strings.NewReader(
		"name: n\naudit: {segment_bytes: 64MiB, max_bytes: 1GiB, keep_bytes: 100GB, keep: 90d}\n"))
	if a := c.Audit; err != nil || a.SegmentBytes != 64<<20 || a.MaxBytes != 1<<30 || a.KeepBytes != 1e11 ||
		time.Duration(a.Keep) != 90*24*time.Hour {
		t.Errorf("audit config = %+v, error %v; want 64 MiB, 1 GiB, 100 GB and 90 days", a, err)
	}
}

func TestPprofListensOnlyOnLoopback(t *testing.T) {
	t.Parallel()
	for address, valid := range map[string]bool{
		"": true, "127.0.0.1:6060": true, "127.8.9.1:0": true, "[::1]:6060": true, "[::ffff:127.0.0.1]:6060": true,

		":6060": false, "0.0.0.0:6060": false, "[::]:6060": false, "10.0.0.1:6060": false, "[fe80::1%lo]:6060": false,
		"localhost:6060": false, "127.0.0.1.example.com:6060": false, "127.0.0.1": false, "6060": false,
	} {
		c := node.Config{Name: "a", Region: "plant", Roles: []string{"proxy"}, DataDir: "data", DialOut: true,
			Listen: node.Listen{Pprof: address}}
		err := c.Validate()
		if (err == nil) != valid || err != nil && !strings.Contains(err.Error(), "expected a loopback IP address") {
			t.Errorf("Validate with listen.pprof %q = %v, want valid = %v", address, err, valid)
		}
	}
}

func TestValidateRejectsElectionTimeoutOutOfRange(t *testing.T) {
	t.Parallel()
	for value, valid := range map[string]bool{"200ms": true, "10s": true, "1ms": false, "-1s": false, "1h": false} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader("name: a\nregion: eu\nroles: [control]\n"+
			"listen: {mesh: '127.0.0.1:7443'}\ncontrol: {election_timeout: "+value+"}\n"))
		if err == nil {
			err = c.Validate()
		}

		if valid && err != nil || !valid && !strings.Contains(fmt.Sprint(err), "election_timeout") {
			t.Errorf("election_timeout: %s: error = %v, want valid = %t", value, err, valid)
		}
	}
}
