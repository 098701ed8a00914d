// Package expiry warns before a configured certificate or CA expires. The leader watches the certificates in
// resources (Resources), and each node watches its own files and secrets (Local).
//
// A warning starts 30 days before a CA expires, and 14 days before any other certificate expires. Its kind is
// certificate_expires, and changes to certificate_file once connections fail. Decision 0116 explains the
// rules for bundles and for short-lived certificates.
//
// Package node/doctor checks the certificates that hosts present to browsers.
package expiry

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	day = 24 * time.Hour

	caNotice   = 30 * day
	leafNotice = 14 * day

	// reminder is how long a warning continues after the expiry of a certificate that may no longer be needed.
	reminder = 7 * day

	// largeBundle is the size above which a bundle counts as a vendor's or a system's list of roots. Such a list
	// always has some roots that are about to expire.
	largeBundle = 8
)

// lapse describes a certificate or metadata that expires soon, or has expired.
type lapse struct {
	what     string // for example, `the certificate "Laptops"`
	at       time.Time
	optional bool // connections may keep working after the expiry
}

func lapseOf(c *x509.Certificate) *lapse {
	what := "the certificate"
	if name := cmp.Or(c.Subject.CommonName, c.Subject.String()); name != "" {
		what += fmt.Sprintf(" %.64q", name)
	}
	return &lapse{what: what, at: c.NotAfter}
}

func (l *lapse) kind(now time.Time) iapmeshv1.WarningKind {
	if now.After(l.at) && !l.optional {
		return iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_FILE
	}
	return iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_EXPIRES
}

// text describes the expiry. It avoids relative times, because a node resends its whole report whenever a
// message changes.
func (l *lapse) text(now time.Time) string {
	if now.After(l.at) {
		return l.what + " expired at " + phrase.Time(l.at)
	}
	return l.what + " expires at " + phrase.Time(l.at)
}

// parsePEM returns the certificates that can be parsed. Other checks report corrupt ones.
func parsePEM(text []byte) []*x509.Certificate {
	certificates, _ := pemtext.Certificates(text)
	return certificates
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

func lifetime(c *x509.Certificate) time.Duration { return c.NotAfter.Sub(c.NotBefore) }

// isDue reports whether a certificate needs a warning. Automatic renewal typically happens when a third or
// half of the lifetime is left, so an automatically renewed certificate is due only in the last sixth.
func isDue(c *x509.Certificate, now time.Time, notice time.Duration, automatic bool) bool {
	if automatic {
		notice = min(notice, lifetime(c)/6)
	}
	return c.NotAfter.Sub(now) < notice
}

// hasSuccessor reports whether another certificate with the same subject takes over without a gap.
func hasSuccessor(c *x509.Certificate, all []*x509.Certificate, now time.Time) bool {
	return slices.ContainsFunc(all, func(next *x509.Certificate) bool {
		return bytes.Equal(next.RawSubject, c.RawSubject) && next.NotAfter.After(c.NotAfter) &&
			(!next.NotBefore.After(c.NotAfter) || !next.NotBefore.After(now))
	})
}

// checkBundle checks a list of trusted certificates, of which a peer needs only one. It returns nil if there
// is nothing to warn about.
func checkBundle(bundle []*x509.Certificate, now time.Time, automatic bool) *lapse {
	if len(bundle) == 0 {
		return nil
	}

	last := slices.MaxFunc(bundle, byExpiry)
	if now.After(last.NotAfter) {
		return lapseOf(last)
	}

	candidates := []*x509.Certificate{last}
	if len(bundle) <= largeBundle {
		candidates = slices.SortedFunc(slices.Values(bundle), byExpiry)
	}
	for _, c := range candidates {
		if isDue(c, now, caNotice, automatic) && now.Sub(c.NotAfter) < reminder && !hasSuccessor(c, bundle, now) {
			found := lapseOf(c)
			found.optional = true // the bundle still has a valid certificate
			return found
		}
	}
	return nil
}

// checkLeaf checks a certificate that a node presents. A certificate that is valid for less than a day is
// assumed to be renewed automatically.
func checkLeaf(leaf *x509.Certificate, now time.Time, automatic bool) *lapse {
	if !isDue(leaf, now, leafNotice, automatic || lifetime(leaf) < day) {
		return nil
	}
	return lapseOf(leaf)
}

// checkIssuers checks the CA certificates in a chain that expire before the leaf. A peer may find another
// path to a root that it trusts, so an expired CA is not necessarily fatal.
func checkIssuers(chain []*x509.Certificate, now time.Time) *lapse {
	issuers := chain[1:]
	for _, c := range slices.SortedFunc(slices.Values(issuers), byExpiry) {
		if c.NotAfter.Before(chain[0].NotAfter) && isDue(c, now, leafNotice, false) &&
			!hasSuccessor(c, issuers, now) {
			found := lapseOf(c)
			found.what, found.optional = found.what+" in its chain", true
			return found
		}
	}
	return nil
}
