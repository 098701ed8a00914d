package secrets

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// The limits of secrets. Sizes are those of the encrypted values, each 41 bytes longer than the value itself.
const (
	// MaxSecrets is how many secrets administrators can set, for all regions and for single ones together.
	MaxSecrets = 2000
	// MaxSecretsBytes is the size of these secrets together. Every proxy and control node holds them in memory.
	MaxSecretsBytes = 16 << 20
	// MaxCertificatesBytes is the size of all certificates that the mesh obtains by ACME, with their private
	// keys: about 150.
	MaxCertificatesBytes = 512 << 10

	// FewSecrets is how many secrets administrators can set without the feature many-secrets, and
	// FewSecretsBytes is their size together with the certificates. Nodes of 0.2 need all these secrets in the
	// commit that replaces their key.
	FewSecrets      = 64
	FewSecretsBytes = 512 << 10
)

// usage is what the secrets of a recipient group take.
type usage struct {
	count, bytes int // of those that administrators have set
	otherBytes   int // of the leader's own, which are nearly all certificates
}

// allGroups is every recipient group, for usageWith.
const allGroups = ""

// usageWith is the usage of a recipient group once these secrets are written.
func usageWith(v *state.View, group string, written ...*keyring.Secret) usage {
	var u usage
	add := func(s *keyring.Secret, sign int) {
		switch {
		case s == nil || group != allGroups && s.RecipientGroup != group:
		case keyring.IsUserSecret(s.Name):
			u.count, u.bytes = u.count+sign, u.bytes+sign*len(s.Ciphertext)
		default:
			u.otherBytes += sign * len(s.Ciphertext)
		}
	}
	for _, s := range v.Keyring.Secrets {
		add(s, 1)
	}
	for _, s := range written {
		add(v.Keyring.Secrets[s.RecipientGroup+"/"+s.Name], -1)
		add(s, 1)
	}
	return u
}

func holdsMany(v *state.View) bool { return slices.Contains(v.FeaturesInUse(), feature.ManySecrets) }

// NewFeatures lists the features that a mesh begins to use when an administrator writes these secrets of the
// proxies.
func NewFeatures(v *state.View, written ...*keyring.Secret) []string {
	var begun []string
	shared := func(s *keyring.Secret) bool { return s.RecipientGroup == keyring.GroupProxies }
	if slices.ContainsFunc(written, shared) && !holdsMany(v) {
		u := usageWith(v, keyring.GroupProxies, written...)
		if u.count > FewSecrets || u.bytes+u.otherBytes > FewSecretsBytes {
			begun = append(begun, feature.ManySecrets)
		}
	}
	if slices.ContainsFunc(written, func(s *keyring.Secret) bool { return !shared(s) }) {
		begun = append(begun, feature.RegionSecrets)
	}
	return begun
}

// admitSecret holds an administrator to the limits. A restore can leave a mesh beyond them: then a secret can
// still be replaced.
func admitSecret(t *txn.Tx, s *keyring.Secret) error {
	before, after := usageWith(t.View, allGroups), usageWith(t.View, allGroups, s)
	const advice = "Delete secrets that you no longer need (iapmesh get secrets, iapmesh delete secret)"
	switch {
	case after.count > max(before.count, MaxSecrets):
		return fault.New(fault.Exhausted, "there would be %d secrets; the limit is %d. %s", after.count,
			MaxSecrets, advice)
	case after.bytes > max(before.bytes, MaxSecretsBytes):
		return fault.New(fault.Exhausted, "secrets would total %d bytes; the limit is %d. %s",
			after.bytes, MaxSecretsBytes, advice)
	}
	t.Enables = NewFeatures(t.View, s)
	return nil
}

// admitACME refuses one more certificate beyond the limit. A renewal and its challenge are never refused.
func admitACME(t *txn.Tx, s *keyring.Secret) error {
	if !strings.HasPrefix(s.Name, certificateFiles) ||
		t.View.Keyring.Secrets[s.RecipientGroup+"/"+s.Name] != nil {
		return nil
	}
	u, what := usageWith(t.View, s.RecipientGroup, s), "certificates"
	if u.count > 0 && !holdsMany(t.View) {
		u.otherBytes, what = u.otherBytes+u.bytes, "certificates and secrets"
	}
	if u.otherBytes > MaxCertificatesBytes {
		return fault.New(fault.Exhausted, "%s would exceed %d KiB. Use wildcards, such as \"*.example.com\" in "+
			"acme.hosts, with control.dns_challenge", what, MaxCertificatesBytes>>10)
	}
	return nil
}
