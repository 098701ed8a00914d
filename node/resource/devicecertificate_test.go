package resource_test

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math/big"
	"net/url"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestAuthorityIDSettingSelectsCertificateFieldUsedAsDeviceName(t *testing.T) {
	t.Parallel()
	ca, err := mdm.New("Laptops")
	if err != nil {
		t.Fatal(err)
	}

	ends := time.Now().Add(time.Hour).Truncate(time.Second)
	certificate, err := ca.Issue(x509.Certificate{Subject: pkix.Name{CommonName: "C1"}, NotAfter: ends,
		SerialNumber: big.NewInt(0x0abc), URIs: []*url.URL{
			{Scheme: "tag", Opaque: "microsoft.com,2022-09-14:sid:S-1-5-21"}, {Scheme: "urn", Opaque: "device:7"},
		}})
	if err != nil {
		t.Fatal(err)
	}

	for id, want := range map[string]string{"common_name": "C1", "san_uri": "urn:device:7", "serial": "abc"} {
		docs, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, "{kind: Settings, name: mesh, "+
			"issuer: 'https://a.example', sign_in_host: a.example, device_url: 'https://d.example'}\n---\n"+
			"{kind: DeviceAuthority, name: laptops, id: %s, ca: %q}", id, ca.PEM()))
		if err != nil {
			t.Fatal(err)
		}
		c, err := resource.Compile(docs, nil)
		if err != nil {
			t.Fatal(err)
		}

		d, err := c.DeviceOf(certificate.Leaf, time.Now())
		if err != nil || d.Name() != "laptops/"+want || d.Serial != "abc" || !d.Until.Equal(ends) {
			t.Errorf("id %s: DeviceOf = %+v, error %v; want laptops/%s with serial abc and the certificate's expiry",
				id, d, err, want)
		}
	}
}
