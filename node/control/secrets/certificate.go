package secrets

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
)

// LostHosts returns the hosts that would have no certificate if a secret had the given value, or were deleted
// if value is nil.
func (s *Service) LostHosts(t *txn.Tx, secret Name, value []byte) []string {
	return coverage.SecretChange{Before: t.View, Group: secret.Group, Name: secret.Name, Value: value,
		Now: t.Now, Secrets: s.Member, Files: s.Reports.CertificateFiles}.LostHosts()
}

// checkCertificate refuses a new value of a stored certificate with which browsers could not connect. It runs
// before the commit, because the previous value cannot be recovered.
func (s *Service) checkCertificate(t *txn.Tx, v Value, stored *keyring.Secret) error {
	replacement := storedcert.Copy{Name: v.Secret.Name, Secret: stored}
	if err := replacement.CheckValue(t.View, v.Bytes, t.Now); err != nil || v.Force {
		return err
	}

	const force = "To replace it anyway, add --force, or force = true in Terraform"
	object := diag.Secret.Ref(v.Secret.Name)
	if lost := s.LostHosts(t, v.Secret, v.Bytes); len(lost) > 0 {
		err := fault.New(fault.Invalid, "secret %s: the new certificate does not cover %s, and no other "+
			"certificate does, so browsers would refuse to connect. Nothing was changed. Store a certificate for "+
			"the same hosts, and give a certificate for other hosts its own secret. %s", v.Secret,
			phrase.Some(lost, 5), force)
		return fault.About(err, append([]string{object}, diag.Host.Refs(lost[:min(len(lost), 20)]...)...)...)
	}

	if issuer, dropped := replacement.DropsIntermediate(t.View, s.Member, v.Bytes); dropped {
		return fault.About(fault.New(fault.Invalid, "secret %s: the new value lacks the certificate of its CA "+
			"%.200q, although the current value has a chain, so browsers would refuse to connect. "+
			"Nothing was changed. Store the full chain, such as fullchain.pem. %s", v.Secret, issuer, force), object)
	}
	return nil
}

// checkClientCertificate refuses a value that proxies cannot load, if a route uses the secret as a client
// certificate. It checks neither the dates nor the chain, because only the application knows what it accepts.
func checkClientCertificate(routes []*resource.Route, v Value) error {
	_, err := keypair.Decode("secret "+v.Secret.String(), v.Bytes, v.Bytes)
	if err == nil {
		return nil
	}

	region, selector := keyring.RegionOfGroup(v.Secret.Group)
	for _, r := range routes {
		presentsCopy := func(u resource.Upstream) bool {
			return u.ClientCertificate.Secret == v.Secret.Name &&
				(region == "" || r.Selected(selector) && (u.Region == "" || u.Region == region))
		}
		if slices.ContainsFunc(r.Upstreams, presentsCopy) {
			err = fault.New(fault.Invalid, "Route/%s uses this secret as a client_certificate: %w", r.Name, err)
			return fault.About(err, diag.Secret.Ref(v.Secret.Name), diag.Route.Ref(r.Name))
		}
	}
	return nil
}
