package rollout

import (
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// sshWarnings returns warnings for new SSH CAs that servers may not trust yet. The mesh cannot inspect the
// servers' files, so each warning lasts a day.
func (t *Tracker) sshWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for _, k := range v.Keyring.VerifyingKeys(keyring.SigningSSH) {
		until := k.AnnouncedAt.Add(keyring.SSHOverlap)
		if k.State == keyring.SigningVerifyOnly || !t.Now().Before(until) {
			continue
		}

		routes := routesNeedingCA(v, k)
		if len(routes) == 0 {
			continue
		}

		when := "is already signing. This warning clears at"
		if k.State == keyring.SigningAnnounced {
			when = "starts signing at"
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_SSH_CA, Subject: k.Region, Since: state.Stamp(k.AnnouncedAt),
			Command: "iapmesh ssh-ca " + routes[0], Objects: diag.Route.Refs(routes...),
			Text: fmt.Sprintf("the SSH servers behind %s need a file with the new CA %s for %s, which %s %s",
				health.Some(routes), k.KID, k.Region, when, phrase.Time(until)),
		})
	}
	return out
}

// routesNeedingCA lists the routes that trust the CA k and whose servers may have an older trust file without
// it. CAs created within a minute of each other are treated as a route's initial set.
func routesNeedingCA(v *state.View, k *keyring.SigningKey) []string {
	var earlier []*keyring.SigningKey
	for _, o := range v.Keyring.SigningKeys {
		before := k.AnnouncedAt.Sub(o.AnnouncedAt)
		if o.Kind == k.Kind && (before > time.Minute || before >= 0 && o != k && o.SameSlot(k) &&
			o.State != keyring.SigningAnnounced) {
			earlier = append(earlier, o)
		}
	}
	needs := sshca.NeedsOf(v)
	existing := needs.Routes(earlier...)
	return slices.DeleteFunc(needs.Routes(k),
		func(route string) bool { return !slices.Contains(existing, route) })
}
