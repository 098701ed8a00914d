package seal_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

func TestMemberOpensSecretsFromSnapshot(t *testing.T) {
	t.Parallel()
	aud, key, keys := newTestGroup(t)
	secret := mustSeal(t, key, "okta-client", "hunter2")
	s := keyring.NewSnapshot(revision.Revision{Epoch: 1, Index: 1}, keyring.Contents{
		Groups:  map[string]*keyring.RecipientGroup{aud.Name: &aud},
		Secrets: map[string]*keyring.Secret{aud.Name + "/okta-client": &secret},
	})

	if got, err := (seal.Member{Node: "a", Key: keys["a"]}).Open(s, aud.Name, "okta-client"); err != nil ||
		string(got) != "hunter2" {
		t.Errorf("Open as member a = %q, %v; want \"hunter2\"", got, err)
	}

	for name, tc := range map[string]struct {
		member        seal.Member
		group, secret string
		want          fault.Kind
	}{
		"no member":         {seal.Member{Node: "c", Key: keys["c"]}, aud.Name, "okta-client", fault.Denied},
		"an unknown secret": {seal.Member{Node: "a", Key: keys["a"]}, aud.Name, "x", fault.NotFound},
		"a foreign group": {seal.Member{Node: "a", Key: keys["a"]}, keyring.AssertionGroup("eu-west", ""),
			"okta-client", fault.NotFound},
	} {
		if _, err := tc.member.Open(s, tc.group, tc.secret); !fault.Is(err, tc.want) {
			t.Errorf("%s: Open returned error %v, want kind %v", name, err, tc.want)
		}
	}

	if key.RecipientGroup() != keyring.GroupProxies || key.Version() != 1 {
		t.Errorf("group key = %s, want version 1 of the proxies group", key)
	}
}

func TestAssertionGroupNameIncludesRegionAndSelector(t *testing.T) {
	t.Parallel()
	for selector, want := range map[string]string{"": "assert/eu-west/_", "x=y": "assert/eu-west/x=y"} {
		if got := keyring.AssertionGroup("eu-west", selector); got != want {
			t.Errorf("AssertionGroup with selector %q = %s, want %v", selector, got, want)
		}
	}
}
