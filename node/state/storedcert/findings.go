package storedcert

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Findings warns about the stored certificates that would be refused if they were new, usually because they
// have expired since they were stored.
func Findings(keys *keyring.Snapshot, s *resource.Settings, o Opener, now time.Time) (out finding.List) {
	for _, c := range All(keys, s) {
		warn := func(code string, text string) {
			out = append(out, finding.New(code, s.Ref().String()+": certificates: "+text,
				finding.Object(s.Ref().String()), diag.Secret.Ref(c.Name)))
		}

		pair, err := c.Open(keys, o)
		if err = cmp.Or(err, c.checkRegion(keys)); err != nil {
			warn(diag.FindingNotice, err.Error())
		} else if err := checkValidity(&pair, now); err != nil {
			warn(diag.FindingCertificate, fmt.Sprintf("%s: replace it with \"%s\"", err, phrase.SetSecret(c.String())))
		}
	}
	return out
}

// Exposed lists the stored certificates whose private keys any of the revoked nodes could decrypt. The mesh
// cannot replace these keys itself.
func Exposed(v *state.View, o Opener, revoked ...*keyring.Node) (out finding.List) {
	for _, c := range All(v.Keyring, v.Config.Settings) {
		if !slices.ContainsFunc(revoked, c.readableBy) {
			continue
		}

		what := "the certificate"
		if pair, err := c.Open(v.Keyring, o); err == nil { // otherwise, the secret's name must do
			what += " for " + health.Some(pair.Names())
		}
		text := fmt.Sprintf("a revoked node may have read the private key of %s in secret %s: get a certificate "+
			"with a new key, store it with \"%s\", and revoke the old certificate at its CA", what, c,
			phrase.SetSecret(c.String()))
		out = append(out, finding.New(diag.FindingCertificateExposed, text, diag.Secret.Ref(c.Name)))
	}
	return out
}

// readableBy reports whether a node can decrypt the copy while it is trusted, even if it serves another copy.
func (c Copy) readableBy(n *keyring.Node) bool {
	switch group := c.Secret.RecipientGroup; {
	case n.HasRole(keyring.RoleControl):
		return true
	case !n.HasRole(keyring.RoleProxy):
		return false
	case group == keyring.GroupProxies:
		return !n.Private
	default:
		return group == keyring.AssertionGroup(n.Region, n.RouteSelector)
	}
}
