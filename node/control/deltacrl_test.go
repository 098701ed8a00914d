package control_test

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"math/big"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/node/control/leader/devicecrl"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	deltaURL = "http://pki.invalid/a+.crl"
	ldapURL  = "ldap:///CN=Laptops,CN=CDP?deltaRevocationList"
)

// crl describes a revocation list. With a base it is a delta CRL valid for an hour, and otherwise a
// complete CRL valid for a week.
type crl struct {
	number, base     int64
	revoked, removed []int64
	freshest         []string
	scope            string
}

func (w *pkiWorld) sign(c crl) []byte {
	w.t.Helper()
	now := w.clock.now()
	list := x509.RevocationList{Number: big.NewInt(c.number), ThisUpdate: now, NextUpdate: now.AddDate(0, 0, 7)}
	if c.base > 0 {
		list.NextUpdate = now.Add(time.Hour)
		list.ExtraExtensions = append(list.ExtraExtensions, mdm.DeltaCRLIndicator(c.base))
	}
	if c.freshest != nil {
		list.ExtraExtensions = append(list.ExtraExtensions, mdm.FreshestCRL(c.freshest...))
	}
	if c.scope != "" {
		list.ExtraExtensions = append(list.ExtraExtensions, mdm.IssuingDistributionPoint(c.scope))
	}

	const certificateHold, removeFromCRL = 6, 8
	for reason, serials := range map[int][]int64{certificateHold: c.revoked, removeFromCRL: c.removed} {
		for _, serial := range serials {
			list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
				x509.RevocationListEntry{SerialNumber: big.NewInt(serial), RevocationTime: now, ReasonCode: reason})
		}
	}

	der, err := w.ca.SignCRL(list)
	must.Do(w.t, err)
	return der
}

// wantRevoked fetches the lists, and expects exactly these of the serial numbers 1 to 5 to be refused.
func (w *pkiWorld) wantRevoked(revoked ...int) {
	w.t.Helper()
	w.advanceAndFetch(devicecrl.FetchEvery)
	for serial := 1; serial <= 5; serial++ {
		valid := !slices.Contains(revoked, serial)
		w.wantDevice(strconv.Itoa(serial), valid, valid)
	}
}

// reportCertificate issues a device certificate from ca and reports it to the leader.
func (w *pkiWorld) reportCertificate(ca *mdm.CA, template x509.Certificate) {
	w.t.Helper()
	template.Subject.CommonName = "c1"
	c, err := ca.Issue(template)
	must.Do(w.t, err)
	w.samples.Add(w.view(), c.Leaf.Raw, time.Now())
}

func TestDeltaCRLSurvivesFailuresUntilBaseSupersedesIt(t *testing.T) {
	t.Parallel()
	w, freshest := startPKI(t, listURL), []string{ldapURL, deltaURL}
	w.lists[listURL] = w.sign(crl{number: 1, revoked: []int64{1, 2}, freshest: freshest})
	olderDelta := w.sign(crl{number: 2, base: 1})
	olderBase := w.sign(crl{number: 3, revoked: []int64{1}, freshest: freshest})
	w.lists[deltaURL] = w.sign(crl{number: 4, base: 1, revoked: []int64{3}, removed: []int64{2}})
	w.wantRevoked(1, 3)
	w.wantWarning()

	w.restart()
	w.lists[deltaURL] = olderDelta
	w.wantRevoked(1, 3)
	w.wantWarning("is older than the delta CRL")

	delete(w.lists, deltaURL)
	w.wantRevoked(1, 3)
	w.wantWarning("may still have access", "answers 404")

	w.lists[listURL] = olderBase
	w.wantRevoked(1, 3)

	delete(w.lists, listURL)
	w.lists[deltaURL] = w.sign(crl{number: 5, base: 1, revoked: []int64{3, 4}})
	w.wantRevoked(1, 3, 4)

	w.lists[listURL] = w.sign(crl{number: 6, revoked: []int64{4}, freshest: freshest})
	w.wantRevoked(4)
	w.wantWarning()

	// The serial number moves from the base to the delta, so the merged list does not change.
	w.lists[listURL] = w.sign(crl{number: 7, freshest: freshest})
	w.lists[deltaURL] = w.sign(crl{number: 8, base: 7, revoked: []int64{4}})
	w.wantRevoked(4)
	delete(w.lists, deltaURL)
	w.wantRevoked(4)
}

func TestUnusableDeltaCRLWarnsWithoutBlockingValidDevices(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		freshest []string
		base     int64
		scope    string
		age      time.Duration
		foreign  bool
		revoked  []int
		warning  string
	}{
		"unreachable":   {freshest: []string{otherURL}, warning: "answers 404"},
		"only LDAP":     {freshest: []string{ldapURL}, warning: "not an http or https address"},
		"no address":    {freshest: []string{}, warning: "no URL"},
		"not a delta":   {warning: "not a delta CRL"},
		"another scope": {base: 1, scope: otherURL, warning: "scope"},
		"another CA":    {base: 1, foreign: true, warning: "is not signed by"},
		"a newer base":  {base: 2, revoked: []int{2}, warning: "requires base CRL number 2"},
		"expired":       {base: 1, age: time.Hour, revoked: []int{2}, warning: "expired"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := startPKI(t, listURL)
			if tc.freshest == nil {
				tc.freshest = []string{deltaURL}
			}
			w.lists[listURL] = w.sign(crl{number: 1, revoked: []int64{1}, freshest: tc.freshest})
			if tc.foreign {
				var err error
				w.ca, err = mdm.New("Laptops")
				must.Do(t, err)
			}
			w.lists[deltaURL] = w.sign(
				crl{number: 3, base: tc.base, scope: tc.scope, revoked: []int64{2}, removed: []int64{1}})

			w.clock.advance(tc.age)
			w.wantRevoked(append(tc.revoked, 1)...)
			w.wantWarning("delta CRL", tc.warning)
		})
	}
}

func TestCRLURLsMustIncludeBaseOfDeltaCRL(t *testing.T) {
	t.Parallel()
	w := startPKI(t, deltaURL)
	w.lists[listURL] = w.sign(crl{number: 1, revoked: []int64{1}, freshest: []string{ldapURL}})
	w.lists[deltaURL] = w.sign(crl{number: 1, base: 1, revoked: []int64{2}})
	w.advanceAndFetch(0)
	w.wantDevice("1", true, false)
	w.wantWarning("points only to a delta CRL")

	w.applyLaptops(w.ca, deltaURL, listURL)
	w.wantRevoked(1, 2)
	w.wantWarning()
}

func TestDeltaCRLURLIsTakenOnlyFromVerifiedCertificates(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL)
	w.lists[listURL] = w.sign(crl{number: 1})
	w.lists[deltaURL] = w.sign(crl{number: 2, base: 1, revoked: []int64{1}})
	w.wantRevoked()

	template := x509.Certificate{ExtraExtensions: []pkix.Extension{mdm.FreshestCRL(deltaURL)}}
	stranger, err := mdm.New("Laptops")
	must.Do(t, err)
	w.reportCertificate(stranger, template)
	w.wantRevoked()

	w.reportCertificate(w.ca, template)
	w.wantRevoked(1)
	if w.samples.Next(w.view(), w.clock.now()) != nil {
		t.Error("the certificate is still reported after its addresses were stored")
	}

	w.restart()
	w.lists[deltaURL] = w.sign(crl{number: 3, base: 1, revoked: []int64{1, 2}})
	w.wantRevoked(1, 2)
}

func TestIncompleteCRLWarnsImmediately(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL)
	w.lists[listURL] = w.sign(crl{number: 1, revoked: []int64{1}, scope: listURL})
	w.wantRevoked(1)
	w.reportCertificate(w.ca, x509.Certificate{CRLDistributionPoints: []string{ldapURL, listURL}})
	w.wantRevoked(1)
	w.wantWarning()

	w.reportCertificate(w.ca, x509.Certificate{CRLDistributionPoints: []string{otherURL}})
	w.wantRevoked(1)
	w.wantWarning("is incomplete", otherURL)

	w.lists[listURL] = w.sign(crl{number: 2, revoked: []int64{1}})
	w.wantRevoked(1)
	w.wantWarning()

	someReasons := pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 28}, Value: []byte{0x30, 4, 0x83, 2, 6, 0x40}}
	list, err := w.ca.SignCRL(x509.RevocationList{Number: big.NewInt(3), ThisUpdate: w.clock.now(),
		NextUpdate: w.clock.now().Add(time.Hour), ExtraExtensions: []pkix.Extension{someReasons}})
	must.Do(t, err)
	w.lists[listURL] = list
	w.wantRevoked(1)
	w.wantWarning("incomplete CRL", "some revocation reasons")
}
