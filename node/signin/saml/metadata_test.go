package saml_test

import (
	"bytes"
	"compress/flate"
	"crypto/x509"
	"encoding/base64"
	"io"
	"net/url"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"

	"github.com/iapmesh/iapmesh/node/signin/saml"
)

const (
	redirectBinding = `Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect"`
	postBinding     = `Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-POST"`
)

func (f *forger) trust(text, entityID string) {
	f.t.Helper()
	var err error
	if f.provider, err = saml.ParseMetadata([]byte(text), entityID); err != nil {
		f.t.Fatal(err)
	}
}

func TestBadMetadataEntryDoesNotAffectOthers(t *testing.T) {
	t.Parallel()
	first := newForger(t)
	good := metadata(first.from, first.key.Leaf)
	before := func(mark, entry string) string { return strings.Replace(good, mark, entry+mark, 1) }
	list := func(other string) string {
		return `<EntitiesDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata">` + other + good + `</EntitiesDescriptor>`
	}
	key := func(info string) string {
		return `<KeyDescriptor><KeyInfo xmlns="http://www.w3.org/2000/09/xmldsig#">` + info + `</KeyInfo></KeyDescriptor>`
	}

	encoded := func(encode func(string) (string, error), name string) string {
		text, err := encode(`<?xml version="1.0" encoding="` + name + `"?>` + before("<IDPSSO", "<!-- Zürich -->"))
		if err != nil {
			t.Fatal(err)
		}
		return text
	}

	other := metadata("https://other.example", first.key.Leaf)
	for name, test := range map[string]struct{ text, entityID, skipped string }{
		"ISO-8859-1":       {text: encoded(charmap.ISO8859_1.NewEncoder().String, "ISO-8859-1")},
		"windows-1252":     {text: encoded(charmap.Windows1252.NewEncoder().String, "windows-1252")},
		"UTF-16":           {text: encoded(unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String, "UTF-16")},
		"UTF-16BE":         {text: encoded(unicode.UTF16(unicode.BigEndian, unicode.UseBOM).NewEncoder().String, "UTF-16BE")},
		"pasted, as UTF-8": {text: encoded(unicode.UTF8BOM.NewEncoder().String, "utf-16")},
		"PEM":              {text: strings.NewReplacer("<X509Certificate>", "<X509Certificate>-----BEGIN CERTIFICATE-----\n", "</X509Certificate>", "\n-----END CERTIFICATE-----</X509Certificate>").Replace(good)},
		"a damaged certificate": {text: before("<KeyDescriptor", key("<X509Data><X509Certificate>AAAA</X509Certificate></X509Data>")),
			skipped: "cannot be read"},
		"a key by its name":      {text: before("<KeyDescriptor", key("<KeyName>old</KeyName>")), skipped: "no X509Certificate"},
		"another certificate":    {text: metadata(first.from, pair(t, keys()[1]).Leaf, first.key.Leaf)},
		"a plain address":        {text: before("<SingleSignOn", `<SingleSignOnService `+redirectBinding+` Location="http://idp.example.com"/>`), skipped: "not an https URL"},
		"an empty sign-out":      {text: before("<SingleSignOn", `<SingleLogoutService `+postBinding+` Location=""/>`), skipped: "sign-out address"},
		"a script for sign-out":  {text: before("<SingleSignOn", `<SingleLogoutService `+redirectBinding+` Location="javascript:x"/>`), skipped: "sign-out address"},
		"an unused service":      {text: before("<SingleSignOn", `<ArtifactResolutionService index="x" Binding="urn:oasis:names:tc:SAML:2.0:bindings:SOAP" Location="/"/>`)},
		"a bad cacheDuration":    {text: strings.Replace(good, " entityID", ` cacheDuration="1 day" entityID`, 1)},
		"another role":           {text: before("<IDPSSO", `<SPSSODescriptor validUntil="never"/>`)},
		"a role that is over":    {text: before("<IDPSSO", `<IDPSSODescriptor validUntil="2001-01-01T00:00:00Z"/>`)},
		"a damaged application":  {text: list(`<EntityDescriptor entityID="x" validUntil="never"><SPSSODescriptor/></EntityDescriptor>`)},
		"a provider of SAML 1":   {text: list(strings.Replace(other, "SAML:2.0:bindings:HTTP-Redirect", "SAML:1.0:profiles", 1))},
		"a damaged provider":     {text: list(strings.Replace(other, "https://idp", "::", 1)), entityID: first.from},
		"the same twice, broken": {text: list(metadata(first.from))},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			f.trust(test.text, test.entityID)
			f.read(f.signedAssertion())

			to, _, err := f.mesh.SignIn(f.provider, saml.Request{ID: requestID})
			if err != nil || !strings.HasPrefix(to, "https://idp.example.com/sso?") || f.provider.Expired(f.now) {
				t.Errorf("SignIn = %q, error %v; want the provider's SSO URL and unexpired metadata", to, err)
			}
			if got := strings.Join(f.provider.Skipped(), "\n"); !strings.Contains(got, test.skipped) ||
				(got == "") != (test.skipped == "") {
				t.Errorf("Skipped = %q, want %q", got, test.skipped)
			}
		})
	}

	if _, err := saml.ParseMetadata([]byte(list(metadata("https://other.example"))), ""); err == nil {
		t.Error("ParseMetadata without an entity ID accepted a list with one damaged and one valid provider, want an error")
	}
}

func TestCertificateWithNegativeSerialNumberVerifiesSignatures(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	der := bytes.Clone(f.key.Leaf.Raw)
	serial := bytes.Index(der, []byte{0xa0, 3, 2, 1, 2, 2}) + 7 // after the version, the tag and the length
	der[serial] = 0x80
	if _, err := x509.ParseCertificate(der); err == nil || !strings.Contains(err.Error(), "negative") {
		t.Fatalf("ParseCertificate of the modified certificate: got error %v, want one about a negative serial number", err)
	}

	f.key.Certificate = [][]byte{der}
	f.trust(metadata(f.from, &x509.Certificate{Raw: der}), "")
	f.read(f.signedAssertion())

	f.key.PrivateKey = pair(t, keys()[1]).PrivateKey
	if _, err := f.mesh.Read(f.provider, encode(t, f.signedAssertion()), requestID); !saml.WrongKey(err) {
		t.Errorf("Read of an assertion signed with another key: got error %v, want a WrongKey error", err)
	}
}

func TestExpiredMetadataRejectsAssertions(t *testing.T) {
	t.Parallel()
	for _, element := range []string{"<EntityDescriptor", "<IDPSSODescriptor"} {
		f := newForger(t)
		until := f.now.Add(-time.Hour).Format(time.RFC3339)
		f.trust(strings.Replace(metadata(f.from, f.key.Leaf), element, element+` validUntil="`+until+`"`, 1), "")
		if _, err := f.mesh.Read(f.provider, encode(t, f.signedAssertion()), requestID); err == nil ||
			!f.provider.Expired(f.now) || f.provider.Expired(f.now.Add(-2*time.Hour)) {
			t.Errorf("validUntil on %s: Read error %v, ValidUntil %v; want an error, and metadata that expired an hour ago",
				element, err, f.provider.ValidUntil())
		}
	}
}

func TestAuthnRequestIncludesNameIDFormatOnlyIfConfigured(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	for format, want := range map[string]string{
		"":      `<samlp:NameIDPolicy AllowCreate="true"/>`,
		"urn:x": `<samlp:NameIDPolicy Format="urn:x" AllowCreate="true"/>`,
	} {
		to, _, err := f.mesh.SignIn(f.provider, saml.Request{ID: requestID, NameIDFormat: format})
		if err != nil {
			t.Fatal(err)
		}
		at, err := url.Parse(to)
		if err != nil {
			t.Fatal(err)
		}

		packed := base64.NewDecoder(base64.StdEncoding, strings.NewReader(at.Query().Get("SAMLRequest")))
		if text, err := io.ReadAll(flate.NewReader(packed)); err != nil || !strings.Contains(string(text), want) {
			t.Errorf("AuthnRequest = %s, error %v; want it to contain %s", text, err, want)
		}
	}
}

func TestLogoutResponseIsSentToResponseLocation(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	const both = ` Location="https://idp.example.com/out" ResponseLocation="https://idp.example.com/done"/>`
	f.trust(strings.Replace(metadata(f.from, f.key.Leaf), "<SingleSignOn", `<SingleLogoutService `+redirectBinding+both+
		`<SingleLogoutService `+postBinding+both+"<SingleSignOn", 1), "")

	if to, err := f.mesh.Confirm(f.provider, &saml.SignOut{ID: "_1"}, ""); err != nil || !strings.Contains(to, "/done?") {
		t.Errorf("Confirm = %s, error %v; want the ResponseLocation /done", to, err)
	}
	if form, err := f.mesh.ConfirmByForm(f.provider, &saml.SignOut{ID: "_1"}, ""); err != nil ||
		!strings.HasSuffix(form.Address, "/done") {
		t.Errorf("ConfirmByForm = %+v, error %v; want the ResponseLocation /done", form, err)
	}
	if to, err := f.mesh.End(f.provider, saml.Session{NameID: ana}, "_2", ""); err != nil || !strings.Contains(to, "/out?") {
		t.Errorf("End = %s, error %v; want the Location /out", to, err)
	}
}
