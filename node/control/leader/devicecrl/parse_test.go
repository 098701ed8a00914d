package devicecrl_test

import (
	"bytes"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"math/big"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/leader/devicecrl"
	"github.com/iapmesh/iapmesh/node/resource"
)

func newCA(t testing.TB) (*mdm.CA, []resource.DeviceCA) {
	t.Helper()
	ca, err := mdm.New("Laptops")
	if err != nil {
		t.Fatal(err)
	}
	cas, err := (&resource.DeviceAuthority{Name: "laptops", CA: ca.PEM()}).CAs()
	if err != nil {
		t.Fatal(err)
	}
	return ca, cas
}

// signed returns a CRL that is valid for an hour from now. Its serial numbers include unsorted, repeated
// and overlong ones.
func signed(t testing.TB, ca *mdm.CA, change func(*x509.RevocationList)) []byte {
	t.Helper()
	now := time.Now()
	list := x509.RevocationList{Number: big.NewInt(7), ThisUpdate: now, NextUpdate: now.Add(time.Hour)}
	tooLong := new(big.Int).Lsh(big.NewInt(1), 256)
	for _, serial := range []*big.Int{big.NewInt(0xff), big.NewInt(0x0102), big.NewInt(0xff), tooLong} {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: serial, RevocationTime: now})
	}

	if change != nil {
		change(&list)
	}
	der, err := ca.SignCRL(list)
	if err != nil {
		t.Fatal(err)
	}
	return der
}

func TestParseAcceptsOnlySupportedCRLsSignedByKnownCA(t *testing.T) {
	t.Parallel()
	ca, cas := newCA(t)
	namesake, others := newCA(t)
	unknown, _ := newCA(t)
	extension := func(last int, critical bool, value ...byte) []byte {
		return signed(t, ca, func(l *x509.RevocationList) {
			l.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, last}, Critical: critical,
				Value: value}}
		})
	}

	good := signed(t, ca, nil)
	const partial = "indirect, or covers only"
	for name, tc := range map[string]struct {
		data    []byte
		refusal string
	}{
		"DER": {good, ""},
		"two lists in a file": {bytes.Repeat(pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: good}), 2),
			"several CRLs"},
		"PEM":                         {pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: good}), ""},
		"with its distribution point": {extension(28, true, 0x30, 7, 0xa0, 5, 0xa0, 3, 0x86, 1, 'a'), ""},
		"a delta":                     {extension(27, true, 2, 1, 1), ""},
		"only for end entities":       {extension(28, true, 0x30, 3, 0x81, 1, 0xff), ""},
		"with a harmless extension":   {extension(99, false, 5, 0), ""},

		"a web page":                {[]byte("<html>"), "expected a version 2 CRL"},
		"too large":                 {make([]byte, devicecrl.MaxBytes+1), "more than"},
		"of a CA of the same name":  {signed(t, unknown, nil), "is not signed by"},
		"changed after signing":     {bytes.Replace(good, []byte{2, 2, 1, 2}, []byte{2, 2, 1, 3}, 1), "is not signed by"},
		"a delta without a base":    {extension(27, true, 5, 0), "invalid base number"},
		"only for CAs":              {extension(28, true, 0x30, 3, 0x82, 1, 0xff), partial},
		"only for some reasons":     {extension(28, true, 0x30, 4, 0x83, 2, 6, 0x40), partial},
		"indirect":                  {extension(28, true, 0x30, 3, 0x84, 1, 0xff), partial},
		"only for attributes":       {extension(28, true, 0x30, 3, 0x85, 1, 0xff), partial},
		"with a critical extension": {extension(99, true, 5, 0), "critical extension 2.5.29.99"},
		"with a critical entry": {signed(t, ca, func(l *x509.RevocationList) {
			l.RevokedCertificateEntries[0].ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 29},
				Critical: true, Value: []byte{0x30, 0}}}
		}), "a CRL entry"},
		"of the future": {signed(t, ca, func(l *x509.RevocationList) {
			l.ThisUpdate = l.ThisUpdate.Add(30 * time.Minute)
		}), "in the future"},
		"without an end": {signed(t, ca, func(l *x509.RevocationList) {
			l.ThisUpdate, l.NextUpdate = time.Time{}, time.Time{}
		}), "nextUpdate"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := devicecrl.Parse(tc.data, slices.Concat(others, cas), time.Now())
			if tc.refusal != "" {
				if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.refusal) {
					t.Fatalf("Parse: got error %v, want Invalid with %q", err, tc.refusal)
				}
				return
			}
			if err != nil || got.Record.Ca != cas[0].Fingerprint {
				t.Fatalf("Parse = %v, %v; want a CRL of CA %s", got, err, cas[0].Fingerprint)
			}
			if diff := cmp.Diff([][]byte{{1, 2}, {0xff}}, got.Record.Serials); diff != "" {
				t.Errorf("serial numbers (-want +got):\n%s", diff)
			}
		})
	}

	if _, err := devicecrl.Parse(signed(t, namesake, nil), cas, time.Now()); err == nil {
		t.Error("Parse accepted a CRL from another authority's CA with the same name")
	}
}

func FuzzParse(f *testing.F) {
	ca, cas := newCA(f)
	f.Add(signed(f, ca, nil))
	f.Add([]byte("-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----\n"))
	f.Fuzz(func(t *testing.T, data []byte) {
		l, err := devicecrl.Parse(data, cas, time.Now())
		if err == nil && len(l.Record.Serials) != 2 {
			t.Errorf("Parse accepted a CRL that the CA did not sign: %v", l.Record)
		}
	})
}

// FuzzExtensions signs its input, because Parse reads extensions only after it has checked the signature.
func FuzzExtensions(f *testing.F) {
	ca, cas := newCA(f)
	f.Add(mdm.FreshestCRL("http://pki.invalid/\xff").Value)
	f.Add([]byte{2, 1, 1})
	f.Fuzz(func(t *testing.T, value []byte) {
		const delta, scope, freshest = 27, 28, 46
		for _, id := range []int{delta, scope, freshest} {
			l, err := devicecrl.Parse(signed(t, ca, func(l *x509.RevocationList) {
				l.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, id}, Value: value}}
			}), cas, time.Now())
			if err == nil && (id == freshest && len(l.DeltaURLs) == 0 || id == delta && l.BaseNumber == nil) {
				t.Errorf("a CRL with extension %d is parsed as a complete CRL, want its delta information or an error", id)
			}
		}
	})
}
