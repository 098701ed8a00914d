package storedcert

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// ReviewWrite warns about likely mistakes in a renewal, after a secret of a recipient group has been set.
func ReviewWrite(before *keyring.Snapshot, v *state.View, o Opener, group, name string) (out finding.List) {
	path, stored := group+"/"+keyring.UserSecret(name), All(v.Keyring, v.Config.Settings)
	written, previous := Copy{name, v.Keyring.Secrets[path]}, Copy{name, before.Secrets[path]}
	if written.Secret == nil || len(stored) == 0 {
		return nil
	}
	pair, err := written.Open(v.Keyring, o)
	if err != nil {
		return nil // not a certificate
	}

	warn := func(text string) {
		out = append(out, finding.New(diag.FindingNotice, text, diag.Secret.Ref(name)))
	}

	if !slices.Contains(stored, written) {
		sameNames := func(c Copy) bool {
			other, err := c.Open(v.Keyring, o)
			return err == nil && slices.Equal(other.Names(), pair.Names())
		}
		if i := slices.IndexFunc(stored, sameNames); i >= 0 && previous.Secret == nil {
			warn(fmt.Sprintf("secret %s is new, and no proxy serves it until you add it to certificates in Settings. "+
				"To renew the certificate for the same hosts instead, run \"%s\"", name,
				phrase.SetSecret(stored[i].String())))
		}
		return out
	}

	if lacksChain(&pair) && previous.hasChain(before, o) {
		warn(fmt.Sprintf("secret %s lacks the certificate of its CA %s, so clients refuse it unless that is a "+
			"root CA which they trust: store the full chain, such as fullchain.pem", written, pair.Leaf.Issuer))
	}

	for _, c := range stored {
		if c.Name == name && c != written {
			warn(fmt.Sprintf("secret %s has another copy, which this change leaves as it is: renew it with \"%s\", "+
				"or delete it if no proxy should have it", name, phrase.SetSecret(c.String())))
		}
	}
	return out
}

// DropsIntermediate reports whether a new value of the copy has no chain, although the value that it replaces
// has an intermediate CA. It also returns the name of the new certificate's CA.
func (c Copy) DropsIntermediate(v *state.View, o Opener, value []byte) (issuer string, dropped bool) {
	region, selector := keyring.RegionOfGroup(c.Secret.RecipientGroup)
	served := ServedBy(v, &keyring.Node{Region: region, RouteSelector: selector})
	i := slices.IndexFunc(served, func(other Copy) bool { return other.Name == c.Name })
	if i < 0 {
		return "", false
	}

	pair, err := c.parse(value)
	if err != nil || !lacksChain(&pair) {
		return "", false
	}
	previous, err := served[i].Open(v.Keyring, o)
	return pair.Leaf.Issuer.String(), err == nil && previous.Chain.NeedsChain(pair.Leaf)
}

// lacksChain reports whether a certificate comes without its issuer's. That is no mistake in itself, because
// a company's root CA may sign certificates directly.
func lacksChain(pair *keypair.Pair) bool {
	return !pair.Chain.HasCAs() && !bytes.Equal(pair.Leaf.RawIssuer, pair.Leaf.RawSubject)
}

func (c Copy) hasChain(keys *keyring.Snapshot, o Opener) bool {
	if c.Secret == nil {
		return false
	}
	pair, err := c.Open(keys, o)
	return err == nil && pair.Chain.HasCAs()
}
