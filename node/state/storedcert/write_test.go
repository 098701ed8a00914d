package storedcert_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// plainSecrets treats a secret's ciphertext as its value.
type plainSecrets struct{}

func (plainSecrets) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	return s.Secrets[group+"/"+name].Ciphertext, nil
}

type secret struct{ group, name, value string }

func keyringWith(secrets ...secret) *keyring.Snapshot {
	contents := keyring.Contents{Secrets: map[string]*keyring.Secret{}}
	for _, s := range secrets {
		name := keyring.UserSecret(s.name)
		contents.Secrets[s.group+"/"+name] = &keyring.Secret{RecipientGroup: s.group, Name: name,
			Ciphertext: []byte(s.value)}
	}
	return keyring.NewSnapshot(store.Revision{}, contents)
}

func TestReviewWriteWarnsAboutCertificateSecretMistakes(t *testing.T) {
	t.Parallel()
	const global = keyring.GroupProxies

	ca, server := certtest.New("CA", time.Hour, time.Hour), certtest.Server("a", time.Hour, time.Hour, "a.test")
	leaf := ca.IssueWithKey(server.Certificate, server.Key).PEM
	full, lone := leaf+ca.PEM+server.KeyPEM, leaf+server.KeyPEM
	other := certtest.Server("b", time.Hour, time.Hour, "b.test").WithKey()

	for name, tc := range map[string]struct {
		before  string // the previous value of the secret named "apps"
		written secret
		want    string
	}{
		"renewal":               {full, secret{global, "apps", full}, ""},
		"signed by a root":      {lone, secret{global, "apps", lone}, ""},
		"chain left out":        {full, secret{global, "apps", lone}, "lacks the certificate of its CA CN=CA"},
		"no final newline":      {full, secret{global, "aps", strings.TrimSpace(leaf) + server.KeyPEM}, "is new"},
		"mistyped name":         {full, secret{global, "aps", full}, "iapmesh set secret apps"},
		"another application":   {full, secret{global, "wiki", other}, ""},
		"another kind":          {full, secret{global, "token", "s3cret"}, ""},
		"one of several copies": {full, secret{keyring.AssertionGroup("us", ""), "apps", full}, "another copy"},
	} {
		previous := secret{global, "apps", tc.before}
		v := &state.View{Keyring: keyringWith(previous, tc.written), Config: &resource.Configuration{
			Settings: &resource.Settings{Certificates: []resource.SecretRef{{Secret: "apps"}}}}}

		got := finding.Texts(
			storedcert.ReviewWrite(keyringWith(previous), v, plainSecrets{}, tc.written.group, tc.written.name))
		if tc.want == "" && len(got) > 0 || tc.want != "" && (len(got) != 1 || !strings.Contains(got[0], tc.want)) {
			t.Errorf("%s: warnings = %q, want one that contains %q (none if that is empty)", name, got, tc.want)
		}
	}
}
