package resource

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// maxCertificates limits Settings.certificates. Proxies parse all of them whenever one changes.
const maxCertificates = 256

// validateCertificates checks the references in Settings.certificates. The leader checks the secrets' values.
func (s *Settings) validateCertificates() (errs []error) {
	if n := len(s.Certificates); n > maxCertificates {
		return []error{diag.FieldError("certificates", ": %d entries, but the limit is %d: use wildcards, or "+
			"certificates with several names", n, maxCertificates)}
	}

	for i, ref := range s.Certificates {
		switch {
		case slices.Contains(s.Certificates[:i], ref):
			errs = append(errs, diag.FieldError("certificates", ": secret %.80q is listed twice", ref.Secret))
		case s.ACME != nil && ref.Secret != "" && ref == s.ACME.ExternalAccount.HMACKey:
			errs = append(errs, diag.FieldError("certificates",
				": secret %.80q is also acme.external_account.hmac_key: use separate secrets", ref.Secret))
		default:
			errs = append(errs, validName("certificates.secret", ref.Secret))
		}
	}
	return errs
}
