package coverage_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestLostHostsListsHostsWhoseOnlyCertificateIsReplaced(t *testing.T) {
	t.Parallel()
	const (
		wiki, other = "wiki.example.com", "other.example.org"
		settings    = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\n" +
			"sign_in_host: auth.example.com\ncertificates: [{secret: apps}, {secret: spare}]\n"
	)
	spare := func(left time.Duration) func(*mesh) {
		return func(m *mesh) {
			name := keyring.UserSecret("spare")
			m.Secrets[keyring.GroupProxies+"/"+name] = &keyring.Secret{RecipientGroup: keyring.GroupProxies,
				Name: name, Ciphertext: []byte(certtest.Server(wiki, certtest.Day, left, wiki).WithKey())}
		}
	}

	for name, tc := range map[string]struct {
		host, before, after string // the route's host, and the certificate's names
		region, settings    string
		prepare             func(*mesh)
		want                string
	}{
		"renewal":             {host: wiki, before: wiki, after: wiki},
		"wider certificate":   {host: wiki, before: wiki, after: "*.example.com"},
		"unused name dropped": {host: wiki, before: "*.example.com", after: wiki},
		"never covered":       {host: wiki, before: other, after: "third.example.org"},
		"covered by a file":   {host: "a.files.example.com", before: "a.files.example.com", after: other},
		"covered by ACME":     {host: wiki, before: wiki, after: other, settings: "acme: {}\n"},
		"covered by a secret": {host: wiki, before: wiki, after: other, prepare: spare(time.Hour)},

		"another host":      {host: wiki, before: wiki, after: other, want: wiki},
		"regional copy":     {host: wiki, before: wiki, after: other, region: "us", want: wiki},
		"expired spare":     {host: wiki, before: wiki, after: other, prepare: spare(-time.Hour), want: wiki},
		"narrowed wildcard": {host: "*.a.test", before: "*.a.test", after: "b.a.test", want: "*.a.test"},
		"no reports": {host: wiki, before: wiki, after: other, want: wiki,
			prepare: func(m *mesh) { clear(m.files) }},
	} {
		m := newMesh()
		m.store(keyring.GroupProxies, tc.before)
		if tc.prepare != nil {
			tc.prepare(m)
		}

		docs := must.Get(resource.Parse("mesh.yaml", []byte(settings+tc.settings+route("wiki", tc.host))))
		view := &state.View{Keyring: keyring.NewSnapshot(store.Revision{}, m.Contents),
			Config: must.Get(resource.Compile(docs, nil))}
		change := coverage.SecretChange{Before: view, Group: keyring.GroupProxies, Name: "apps", Now: time.Now(),
			Value: []byte(certtest.Server("new", time.Hour, time.Hour, tc.after).WithKey()), Secrets: plainSecrets{},
			Files: func(id string) *iapmeshv1.CertificateFiles { return m.files[id] }}
		if tc.region != "" {
			change.Group = keyring.AssertionGroup(tc.region, "")
		}

		if got := strings.Join(change.LostHosts(), " "); got != tc.want {
			t.Errorf("%s: LostHosts = %q, want %q", name, got, tc.want)
		}
	}
}
