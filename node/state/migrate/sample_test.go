package migrate_test

import (
	"archive/zip"
	"bytes"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	user "github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// sample is an unpacked copy of the data that a released version stored. See testdata/README.md.
type sample struct {
	Time    time.Time         // when the sample's nodes stopped
	Cookies map[string]string // session cookies, by name
	Ports   map[string]int    // the port that each node advertised

	t        *testing.T
	format   int
	store    node.Store // zero for Raft
	dir      string
	unpacked time.Time
}

// eachFormat runs a test with each sample.
func eachFormat(t *testing.T, nodes []string, test func(*testing.T, *sample)) {
	t.Helper()
	for format := 1; format <= len(must.Get(filepath.Glob("testdata/format*.zip"))); format++ {
		t.Run(fmt.Sprint("format ", format), func(t *testing.T) {
			t.Parallel()
			test(t, unpack(t, format, nodes...))
		})
	}
}

func TestNewestReleaseHasMigrationTestData(t *testing.T) {
	t.Parallel()
	minor := strings.Split(version.PreviousRelease, ".")[1]
	for _, kind := range []string{"format", "etcd"} {
		if _, err := os.Stat("testdata/" + kind + minor + ".zip"); err != nil {
			t.Errorf("add a sample of %s, as testdata/README.md describes: %v", version.PreviousRelease, err)
		}
	}
}

// unpack unpacks a sample from Raft with the data directories of some nodes.
func unpack(t *testing.T, format int, nodes ...string) *sample {
	t.Helper()
	return unpackArchive(t, "format", format, nodes)
}

func unpackArchive(t *testing.T, kind string, format int, nodes []string) *sample {
	t.Helper()
	s := &sample{t: t, format: format, dir: t.TempDir()}
	archive := must.Get(zip.OpenReader(fmt.Sprintf("testdata/%s%d.zip", kind, format)))
	defer archive.Close()

	for _, f := range archive.File {
		if top, _, below := strings.Cut(f.Name, "/"); !f.FileInfo().IsDir() && (!below || slices.Contains(nodes, top)) {
			check(t, unpackFile(f, s.path(f.Name)))
		}
	}

	check(t, json.Unmarshal(must.Get(os.ReadFile(s.path("sample.json"))), s))
	s.unpacked = time.Now()
	return s
}

// unpackFile extracts f as a sparse file, because logs are preallocated at their full size.
func unpackFile(f *zip.File, path string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	in, out := must.Get(f.Open()), must.Get(os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600))
	defer in.Close()
	defer out.Close()

	block, zeros := make([]byte, 64<<10), make([]byte, 64<<10)
	for at := int64(0); ; {
		n, err := io.ReadFull(in, block)
		if !bytes.Equal(block[:n], zeros[:n]) {
			must.Get(out.WriteAt(block[:n], at))
		}
		if at += int64(n); errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return out.Truncate(at)
		} else if err != nil {
			return err
		}
	}
}

func (s *sample) path(name string) string { return filepath.Join(s.dir, filepath.FromSlash(name)) }

// now returns a time that continues from when the sample was made, so that its certificates and sessions
// never expire.
func (s *sample) now() time.Time { return s.Time.Add(time.Since(s.unpacked)) }

func (s *sample) identity(name string) *identity.Identity {
	return must.Get(identity.Read(s.t.Context(), node.SealedDirectory(s.path(name), nil, 0)))
}

func (s *sample) member(name string) seal.Member { return must.Get(s.identity(name).Member()) }

func (s *sample) profile() *profile.Profile { return s.profileIn("admin.json") }

func (s *sample) profileIn(file string) *profile.Profile {
	p := must.Get(profile.Load(s.path(file)))
	p.Clock = s.now
	return p
}

func (s *sample) engine(name string) raftstore.Config {
	id := s.identity(name)
	return raftstore.Config{Dir: id.Path(node.RaftDir), NodeID: id.NodeID, Seal: id.Sealer}
}

// stored reads the state of a stopped control node from its disk, or from etcd.
func (s *sample) stored(name string) ([]store.Entry, store.Revision) {
	s.t.Helper()
	if s.store.IsEtcd() {
		return s.storedInEtcd(name)
	}

	entries, at, err := raftstore.Read(s.t.Context(), s.engine(name))
	check(s.t, err)
	return entries, at
}

// checkMigratedState checks that a state in the current format has everything that the sample's mesh had.
func (s *sample) checkMigratedState(entries []store.Entry, at store.Revision, m seal.Member) *state.View {
	t := s.t
	t.Helper()
	for _, e := range entries {
		// Release 0.1 used the prefix of the receipts for another kind of record.
		if migrate.Needed([]store.Entry{e}) || s.format < 7 && strings.HasPrefix(e.Key, "receipt/") {
			t.Errorf("old-format record %s remains after the migration, want it removed", e.Key)
		}
	}

	v, err := state.Build(entries, at)
	check(t, err)
	s.checkSecrets(v.Keyring, m)
	s.checkDecisions(v.Config)
	s.checkFields(v.Config)

	if s.format >= 3 {
		s.checkFeatures(v, m)
	}
	if s.format >= 4 {
		s.checkFeaturesOf04(v)
	}
	if s.format >= 5 {
		s.checkFeaturesOf05(v)
	}
	if s.format >= 6 {
		s.checkFeaturesOf06(v)
	}
	if s.format >= 8 {
		s.checkFeaturesOf08(v, m)
	}

	if r := v.Keyring.Revocations[keyring.RevokeSubject]["idp/bob"]; r == nil || !r.Block || r.Reason != "left" {
		t.Errorf("revocation of bob = %+v, want a block with the reason \"left\"", r)
	}
	if key := s.key(v.Keyring, "edge.key"); key.Name != "edge" {
		t.Errorf("provisioning key = %+v, want the name edge", key)
	}

	var names []string
	for _, n := range v.Keyring.Nodes {
		names = append(names, n.Name)
	}
	for name := range s.Ports {
		if !slices.Contains(names, name) {
			t.Errorf("node %s is missing from the migrated nodes %v", name, names)
		}
	}
	return v
}

// key returns the record of the provisioning key in one of the sample's files.
func (s *sample) key(k *keyring.Snapshot, file string) *keyring.Key {
	s.t.Helper()
	text := strings.TrimSpace(string(must.Get(os.ReadFile(s.path(file)))))
	key := k.Keys[must.Get(keyring.ParseSecret(text)).ID()]
	if key == nil {
		s.t.Fatalf("the state lacks the key in %s", file)
	}
	return key
}

func (s *sample) checkSecrets(k *keyring.Snapshot, m seal.Member) {
	t := s.t
	t.Helper()
	values := map[string][]byte{}
	for name, secret := range k.Secrets {
		var err error
		if values[name], err = m.Open(k, secret.RecipientGroup, secret.Name); err != nil {
			t.Errorf("cannot decrypt secret %s: %v", name, err)
		}
	}

	if got := string(values["proxies/user-client"]); got != "the client secret of the sample" {
		t.Errorf("client secret = %q, want the sample's client secret", got)
	}

	ca := k.ActiveAuthority()
	for _, name := range []string{"control/ca-" + ca.Serial, "control/sign-ins", "proxies/handoff", "gossip/ring",
		"assert/eu/_/" + k.ActiveAssertionKey("eu", "").KID} {
		if len(values[name]) == 0 {
			t.Fatalf("secret %s is missing", name)
		}
	}

	key := ed25519.NewKeyFromSeed(values["control/ca-"+ca.Serial])
	if !key.Public().(ed25519.PublicKey).Equal(must.Get(s.profile().OwnRoot()).PublicKey) {
		t.Error("the CA's key does not match the root in the administrator's profile")
	}
}

// checkDecisions checks that the policy makes the same decisions as the sample's own release did.
func (s *sample) checkDecisions(c *resource.Configuration) {
	s.t.Helper()
	for request, allowed := range map[string]bool{
		"eng GET app /": true, "eng GET app /admin/x": false, "eng POST app /": false,
		"sales GET app /": false, "sales GET app /reports/x": true, "sales POST app /reports/x": true,
		"nobody GET app /": false, "nobody GET public /": true,
		"eng GET laptops /": false, "eng GET embargo /": false,
		"eng GET wiki /": true, "eng POST wiki /": false, "eng GET wiki /private/x": false, "nobody GET wiki /": false,
	} {
		if d := decide(c, request, s.Time); d.Allow != allowed || len(d.Errors) > 0 {
			s.t.Errorf("decision for %q = %+v, want allowed = %t", request, d, allowed)
		}
	}
}

// decide evaluates a request of the form "GROUP METHOD ROUTE PATH". The group "nobody" means an anonymous
// user.
func decide(c *resource.Configuration, request string, now time.Time) policy.Decision {
	words := strings.Fields(request)
	r := policy.Request{Anonymous: words[0] == "nobody", Method: words[1], Route: words[2], Path: words[3],
		Host: words[2] + ".sample.test", SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: now}
	if !r.Anonymous {
		r.Principal = user.Identity{Subject: "idp/carl", Groups: []string{"idp/" + words[0]}, AMR: []string{"mfa"},
			AuthTime: now}
	}
	return c.Policy.Decide(&r)
}

func (s *sample) checkFields(c *resource.Configuration) {
	s.t.Helper()
	type fields struct {
		AppHost, PublicHost, Groups, ClientSecret string
		Token, Max, GroupKeys                     time.Duration
		ServiceGroups                             []string
	}

	want := fields{PublicHost: "upstream", ClientSecret: "client", Token: 45 * time.Minute, Max: 8 * time.Hour,
		GroupKeys: 240 * time.Hour, ServiceGroups: []string{"batch"}}
	if s.format == 1 {
		want.AppHost, want.PublicHost, want.Groups, want.Max = "upstream", "", "all", want.Token
	}

	_, groupKeys, _ := c.Settings.SecretRotation()
	if diff := cmp.Diff(want, fields{
		c.Route("app").Host, c.Route("public").Host, c.Route("app").Assertion.Groups,
		c.Providers["idp"].OIDC.ClientSecret.Secret,
		time.Duration(c.Settings.Session.Token), time.Duration(c.Settings.Session.Max), groupKeys,
		c.Services["invoicer"].Groups,
	}); diff != "" {
		s.t.Errorf("the configuration differs (-want +got):\n%s", diff)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
