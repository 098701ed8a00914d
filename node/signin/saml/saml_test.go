package saml_test

import (
	"bytes"
	"compress/flate"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/beevik/etree"
	"github.com/crewjam/saml/xmlenc"
	dsig "github.com/russellhaering/goxmldsig"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

const (
	requestID = "_request"
	ana       = "ana@example.com"
	evil      = "root@example.com"
)

// keys returns three key pairs, which are generated only once because that takes a second. The first
// belongs to the identity provider, and the others to the mesh.
var keys = sync.OnceValue(func() [][]byte {
	all := make([][]byte, 3)
	for i := range all {
		key, err := saml.NewKey(time.Now())
		if err != nil {
			panic(err)
		}
		all[i] = key
	}
	return all
})

// forger builds valid and invalid SAML responses, in the role of an identity provider.
type forger struct {
	t        testing.TB
	mesh     saml.Mesh
	provider *saml.Provider
	key      tls.Certificate
	method   string // the signature method

	// These values are filled into the response template.
	now, expires                               time.Time
	inResponseTo, destination, recipient, from string
	audience, nameID, format, attributes       string
}

func newForger(t testing.TB) *forger {
	t.Helper()
	now := time.Now().UTC()
	f := &forger{t: t, key: pair(t, keys()[0]), method: dsig.RSASHA256SignatureMethod, now: now,
		expires: now.Add(5 * time.Minute), inResponseTo: requestID, from: "https://idp.example.com",
		nameID: ana, format: "urn:oasis:names:tc:SAML:1.1:nameid-format:emailAddress"}

	f.mesh = saml.Mesh{EntityID: "https://auth.example.com/.iapmesh/saml", Now: now,
		Callback: "https://auth.example.com/.iapmesh/callback",
		SignOut:  "https://auth.example.com/.iapmesh/saml/sign_out"}
	for _, text := range keys()[1:] {
		key, err := saml.ParseKey(text)
		if err != nil {
			t.Fatal(err)
		}
		f.mesh.Keys = append(f.mesh.Keys, key)
	}

	f.destination, f.recipient, f.audience = f.mesh.Callback, f.mesh.Callback, f.mesh.EntityID
	var err error
	if f.provider, err = saml.ParseMetadata([]byte(metadata(f.from, f.key.Leaf)), ""); err != nil {
		t.Fatal(err)
	}
	return f
}

func pair(t testing.TB, text []byte) tls.Certificate {
	t.Helper()
	c, err := tls.X509KeyPair(text, text)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func metadata(entityID string, certificates ...*x509.Certificate) string {
	var all strings.Builder
	for _, c := range certificates {
		all.WriteString(`<KeyDescriptor use="signing"><KeyInfo xmlns="http://www.w3.org/2000/09/xmldsig#"><X509Data>` +
			`<X509Certificate>` + base64.StdEncoding.EncodeToString(c.Raw) +
			`</X509Certificate></X509Data></KeyInfo></KeyDescriptor>`)
	}
	return `<EntityDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata" entityID="` + entityID + `">
	<IDPSSODescriptor protocolSupportEnumeration="urn:oasis:names:tc:SAML:2.0:protocol">` + all.String() + `
	<SingleSignOnService Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect" Location="https://idp.example.com/sso"/>
	</IDPSSODescriptor></EntityDescriptor>`
}

// response builds an unsigned SAML response.
func (f *forger) response() *etree.Element {
	f.t.Helper()
	now, expires := f.now.Format(time.RFC3339), f.expires.Format(time.RFC3339)
	document := etree.NewDocument()
	if err := document.ReadFromString(`<samlp:Response xmlns:samlp="urn:oasis:names:tc:SAML:2.0:protocol" ` +
		`xmlns:saml="urn:oasis:names:tc:SAML:2.0:assertion" ID="_response" Version="2.0" IssueInstant="` + now +
		`" Destination="` + f.destination + `" InResponseTo="` + f.inResponseTo + `"><saml:Issuer>` + f.from +
		`</saml:Issuer><samlp:Status><samlp:StatusCode Value="urn:oasis:names:tc:SAML:2.0:status:Success"/>` +
		`</samlp:Status><saml:Assertion ID="_assertion" Version="2.0" IssueInstant="` + now + `"><saml:Issuer>` +
		f.from + `</saml:Issuer><saml:Subject><saml:NameID Format="` + f.format + `">` + f.nameID +
		`</saml:NameID><saml:SubjectConfirmation Method="urn:oasis:names:tc:SAML:2.0:cm:bearer">` +
		`<saml:SubjectConfirmationData InResponseTo="` + f.inResponseTo + `" NotOnOrAfter="` + expires +
		`" Recipient="` + f.recipient + `"/></saml:SubjectConfirmation></saml:Subject><saml:Conditions NotOnOrAfter="` +
		expires + `"><saml:AudienceRestriction><saml:Audience>` + f.audience +
		`</saml:Audience></saml:AudienceRestriction></saml:Conditions><saml:AuthnStatement AuthnInstant="` + now +
		`" SessionIndex="s1"><saml:AuthnContext><saml:AuthnContextClassRef>` +
		`urn:oasis:names:tc:SAML:2.0:ac:classes:PasswordProtectedTransport</saml:AuthnContextClassRef>` +
		`</saml:AuthnContext></saml:AuthnStatement><saml:AttributeStatement>` + f.attributes +
		`</saml:AttributeStatement></saml:Assertion></samlp:Response>`); err != nil {
		f.t.Fatal(err)
	}
	return document.Root()
}

func attribute(name string, values ...string) string {
	all := `<saml:Attribute Name="` + name + `">`
	for _, v := range values {
		all += `<saml:AttributeValue>` + v + `</saml:AttributeValue>`
	}
	return all + `</saml:Attribute>`
}

func (f *forger) sign(el *etree.Element) *etree.Element {
	f.t.Helper()
	context, err := dsig.NewSigningContext(f.key.PrivateKey.(*rsa.PrivateKey), f.key.Certificate)
	if err != nil {
		f.t.Fatal(err)
	}

	context.Canonicalizer = dsig.MakeC14N10ExclusiveCanonicalizerWithPrefixList("")
	if err := context.SetSignatureMethod(f.method); err != nil {
		f.t.Fatal(err)
	}

	signed, err := context.SignEnveloped(el)
	if err != nil {
		f.t.Fatal(err)
	}
	return signed
}

// signedAssertion builds an unsigned response that contains a signed assertion.
func (f *forger) signedAssertion() *etree.Element {
	f.t.Helper()
	response := f.response()
	plain := assertionOf(response)
	// The assertion is signed on its own, so it must declare its namespace.
	plain.CreateAttr("xmlns:saml", "urn:oasis:names:tc:SAML:2.0:assertion")
	signed := f.sign(plain)
	response.RemoveChild(plain)
	response.AddChild(signed)
	return response
}

func assertionOf(response *etree.Element) *etree.Element {
	return response.FindElement("./saml:Assertion")
}

// encrypted replaces the assertion of response with one that is encrypted for key.
func (f *forger) encrypted(response *etree.Element, key []byte) *etree.Element {
	f.t.Helper()
	assertion := assertionOf(response)
	response.RemoveChild(assertion)
	text, err := etree.NewDocumentWithRoot(assertion.Copy()).WriteToBytes()
	if err != nil {
		f.t.Fatal(err)
	}

	data, err := xmlenc.OAEP().Encrypt(pair(f.t, key).Leaf, text, nil)
	if err != nil {
		f.t.Fatal(err)
	}
	data.CreateAttr("Type", "http://www.w3.org/2001/04/xmlenc#Element")
	response.CreateElement("saml:EncryptedAssertion").AddChild(data)
	return response
}

func encode(t testing.TB, response *etree.Element) string {
	t.Helper()
	text, err := etree.NewDocumentWithRoot(response.Copy()).WriteToBytes()
	if err != nil {
		t.Fatal(err)
	}
	return base64.StdEncoding.EncodeToString(text)
}

func TestReadAcceptsOnlyFullyValidResponses(t *testing.T) {
	t.Parallel()
	signed := (*forger).signedAssertion
	for name, test := range map[string]struct {
		forge func(f *forger) *etree.Element
		want  string // part of the expected error; empty if the response is valid
	}{
		"a signed assertion in an unsigned response": {signed, ""},
		"an unsigned assertion in a signed response": {func(f *forger) *etree.Element { return f.sign(f.response()) }, ""},
		"both signed":                {func(f *forger) *etree.Element { return f.sign(f.signedAssertion()) }, ""},
		"encrypted":                  {func(f *forger) *etree.Element { return f.encrypted(f.signedAssertion(), keys()[1]) }, ""},
		"encrypted for the next key": {func(f *forger) *etree.Element { return f.encrypted(f.signedAssertion(), keys()[2]) }, ""},

		"nothing signed":         {(*forger).response, "signature"},
		"encrypted, not signed":  {func(f *forger) *etree.Element { return f.encrypted(f.response(), keys()[1]) }, "signature"},
		"encrypted for others":   {func(f *forger) *etree.Element { return f.encrypted(f.signedAssertion(), keys()[0]) }, "decrypt"},
		"signed by another key":  {func(f *forger) *etree.Element { f.key = pair(f.t, keys()[1]); return signed(f) }, "no key"},
		"signed with SHA-1":      {func(f *forger) *etree.Element { f.method = dsig.RSASHA1SignatureMethod; return signed(f) }, "SHA-1"},
		"changed after all":      {func(f *forger) *etree.Element { r := signed(f); nameIDOf(r).SetText(evil); return r }, "no key"},
		"for another audience":   {func(f *forger) *etree.Element { f.audience = "https://other.example"; return signed(f) }, "Audience"},
		"for another recipient":  {func(f *forger) *etree.Element { f.recipient = "https://other.example"; return signed(f) }, "Recipient"},
		"for another address":    {func(f *forger) *etree.Element { f.destination = "https://other.example"; return signed(f) }, "Destination"},
		"from another provider":  {func(f *forger) *etree.Element { f.from = "https://other.example"; return signed(f) }, "ssuer"},
		"to another request":     {func(f *forger) *etree.Element { f.inResponseTo = "_other"; return signed(f) }, "InResponseTo"},
		"to no request":          {func(f *forger) *etree.Element { f.inResponseTo = ""; return signed(f) }, "InResponseTo"},
		"expired":                {func(f *forger) *etree.Element { f.expires = f.now.Add(-4 * time.Minute); return signed(f) }, "expired"},
		"issued long ago":        {func(f *forger) *etree.Element { f.now = f.now.Add(-time.Hour); return signed(f) }, "expired"},
		"issued in the future":   {func(f *forger) *etree.Element { f.now = f.now.Add(time.Hour); return signed(f) }, "future"},
		"without a confirmation": {func(f *forger) *etree.Element { return f.without("./saml:Subject/saml:SubjectConfirmation") }, "SubjectConfirmation"},
		"without an audience":    {func(f *forger) *etree.Element { return f.without("./saml:Conditions/saml:AudienceRestriction") }, "Audience"},
		"a refusal": {func(f *forger) *etree.Element {
			r := f.response()
			r.FindElement("./samlp:Status/samlp:StatusCode").CreateAttr("Value", "urn:oasis:names:tc:SAML:2.0:status:Responder")
			return f.sign(r)
		}, "status:Responder"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			answer, err := f.mesh.Read(f.provider, encode(t, test.forge(f)), requestID)
			switch {
			case test.want == "" && (err != nil || answer.Session.NameID != ana || answer.Session.Index != "s1"):
				t.Errorf("Read = %+v, error %v; want ana's session with the index s1", answer, err)
			case test.want != "" && (err == nil || !strings.Contains(err.Error(), test.want)):
				t.Errorf("Read: got error %v, want one that contains %q", err, test.want)
			}
			if wrong := test.want == "no key"; saml.WrongKey(err) != wrong {
				t.Errorf("WrongKey (which triggers a metadata reload) = %v, want %v", !wrong, wrong)
			}
		})
	}
}

func nameIDOf(response *etree.Element) *etree.Element {
	return response.FindElement("./saml:Assertion/saml:Subject/saml:NameID")
}

// without returns a signed response whose assertion lacks the element at path.
func (f *forger) without(path string) *etree.Element {
	r := f.response()
	gone := assertionOf(r).FindElement(path)
	gone.Parent().RemoveChild(gone)
	return f.sign(r)
}

// The cases are the XML signature wrapping variants of SAML Raider: the signed element stays somewhere in
// the document, and a forged element is placed where a parser may look.
func TestSignatureWrappingCannotChangeSubject(t *testing.T) {
	t.Parallel()
	unsigned := func(el *etree.Element) *etree.Element {
		c := el.Copy()
		c.RemoveChild(c.FindElement("./ds:Signature"))
		return c
	}
	// forged returns a copy of el that names another user.
	forged := func(el *etree.Element) *etree.Element {
		c := el.Copy()
		c.FindElement(".//saml:NameID").SetText(evil)
		c.CreateAttr("ID", "_forged")
		return c
	}
	signature := func(el *etree.Element) *etree.Element { return el.FindElement("./ds:Signature") }

	for name, wrap := range map[string]func(f *forger) *etree.Element{
		"1: the response in its signature": func(f *forger) *etree.Element {
			signed := f.sign(f.response())
			out := forged(signed)
			signature(out).AddChild(unsigned(signed))
			return out
		},
		"2: the response before its signature": func(f *forger) *etree.Element {
			signed := f.sign(f.response())
			out := forged(signed)
			out.InsertChildAt(signature(out).Index(), unsigned(signed))
			return out
		},
		"3: another assertion before": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			out.InsertChildAt(assertionOf(out).Index(), forged(unsigned(assertionOf(out))))
			return out
		},
		"4: another assertion around": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			signed := assertionOf(out)
			around := forged(unsigned(signed))
			out.RemoveChild(signed)
			around.AddChild(signed)
			out.AddChild(around)
			return out
		},
		"5: the signature in another assertion": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			signed := assertionOf(out)
			out.RemoveChild(signed)
			out.AddChild(forged(signed))
			out.AddChild(unsigned(signed))
			return out
		},
		"6: the assertion in another one's signature": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			signed := assertionOf(out)
			out.RemoveChild(signed)
			other := forged(signed)
			signature(other).AddChild(unsigned(signed))
			out.AddChild(other)
			return out
		},
		"7: another assertion in extensions": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			extensions := etree.NewElement("samlp:Extensions")
			extensions.AddChild(forged(unsigned(assertionOf(out))))
			out.InsertChildAt(assertionOf(out).Index(), extensions)
			return out
		},
		"8: the assertion in an object": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			signed := assertionOf(out)
			out.RemoveChild(signed)
			other := forged(signed)
			signature(other).CreateElement("ds:Object").AddChild(unsigned(signed))
			out.AddChild(other)
			return out
		},
		"the same ID twice": func(f *forger) *etree.Element {
			out := f.signedAssertion()
			other := forged(unsigned(assertionOf(out)))
			other.CreateAttr("ID", "_assertion")
			out.InsertChildAt(assertionOf(out).Index(), other)
			return out
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			response := wrap(f)
			if text, _ := etree.NewDocumentWithRoot(response.Copy()).WriteToString(); !strings.Contains(text, evil) ||
				!strings.Contains(text, ana) {
				t.Fatal("the response does not contain both the signed and the forged NameID, so the case tests nothing")
			}

			answer, err := f.mesh.Read(f.provider, encode(t, response), requestID)
			if err == nil && answer.Session.NameID != ana {
				t.Errorf("Read accepted the forged NameID %s, want an error or the signed NameID", answer.Session.NameID)
			}
		})
	}
}

func TestReadIgnoresCommentInNameIDAndRejectsDTDsAndOversizedXML(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	f.nameID = ana + "<!-- -->.evil.example"
	answer, err := f.mesh.Read(f.provider, encode(t, f.signedAssertion()), requestID)
	if err != nil || answer.Session.NameID != ana+".evil.example" {
		t.Errorf("NameID with a comment: Read = %+v, error %v; want the NameID's whole text", answer, err)
	}

	text, err := base64.StdEncoding.DecodeString(encode(t, newForger(t).signedAssertion()))
	if err != nil {
		t.Fatal(err)
	}
	for name, before := range map[string]string{
		"a document type": `<!DOCTYPE r>`,
		"entities":        `<!DOCTYPE r [<!ENTITY a "aaaa"><!ENTITY b "&a;&a;&a;">]>`,
		"a file":          `<!DOCTYPE r [<!ENTITY a SYSTEM "file:///etc/passwd">]>`,
		"too much":        strings.Repeat(" ", saml.MaxAnswer),
		"too many tags":   strings.Repeat("<b/>", 20_000),
	} {
		_, err := f.mesh.Read(f.provider, base64.StdEncoding.EncodeToString(append([]byte(before), text...)), requestID)
		if err == nil || !strings.Contains(err.Error(), "document type") && !strings.Contains(err.Error(), "at most") {
			t.Errorf("%s: got error %v, want a refusal of the document type or the size", name, err)
		}
	}
}

func TestClaimsAreMappedFromAttributes(t *testing.T) {
	t.Parallel()
	const oid = "urn:oid:0.9.2342.19200300.100.1.3"
	for name, test := range map[string]struct {
		spec       resource.SAML
		attributes string
		format     string
		want       string // part of the expected claims or error
	}{
		"an e-mail address as the NameID": {want: `"email":"` + ana + `"`},
		"the names of LDAP":               {attributes: attribute(oid, "a@b.example"), want: `"email":"a@b.example"`},
		"Entra ID's groups": {attributes: attribute("http://schemas.microsoft.com/ws/2008/06/identity/claims/groups", "g1", "g2"),
			want: `"groups":["g1","g2"]`},
		"groups of two kinds":  {attributes: attribute("groups", "a") + attribute("Role", "b"), want: `"groups":["a","b"]`},
		"no group":             {attributes: attribute("groups"), want: `"groups":[]`},
		"no word about groups": {want: `"email":"` + ana + `","sub"`},
		"too many groups": {attributes: attribute("Role", "b") + attribute("http://schemas.microsoft.com/claims/groups.link", "x"),
			want: `"email":"` + ana + `","sub"`},
		"a chosen attribute alone": {spec: resource.SAML{GroupsAttribute: "teams"},
			attributes: attribute("groups", "a") + attribute("teams", "b"), want: `"groups":["b"]`},
		"a chosen subject": {spec: resource.SAML{SubjectAttribute: "uid"}, attributes: attribute("uid", "17"),
			format: "urn:oasis:names:tc:SAML:2.0:nameid-format:transient", want: `"sub":"17"`},
		"a chosen subject that is not there": {spec: resource.SAML{SubjectAttribute: "uid"}, want: "0 values"},
		"two subjects": {spec: resource.SAML{SubjectAttribute: "uid"}, attributes: attribute("uid", "17", "18"),
			want: "2 values"},
		"a NameID for one sign-in": {format: "urn:oasis:names:tc:SAML:2.0:nameid-format:transient",
			want: "saml.subject_attribute"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			f.attributes = test.attributes
			if test.format != "" {
				f.format = test.format
			}

			answer, err := f.mesh.Read(f.provider, encode(t, f.signedAssertion()), requestID)
			if err != nil {
				t.Fatal(err)
			}

			got, err := answer.Claims(&test.spec)
			if err != nil {
				got = []byte(err.Error())
			}
			if !strings.Contains(string(got), test.want) {
				t.Errorf("claims or error = %s, want them to contain %s", got, test.want)
			}
		})
	}
}

func TestParseMetadataRejectsUnusableProviders(t *testing.T) {
	t.Parallel()
	c := newForger(t).key.Leaf
	one, two := metadata("https://a.example", c), metadata("https://b.example", c)
	both := `<EntitiesDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata">` + one + two + `</EntitiesDescriptor>`

	for name, test := range map[string]struct{ text, entityID, want string }{
		"one":                   {one, "", ""},
		"one of several":        {both, "https://b.example", ""},
		"several":               {both, "", "saml.entity_id"},
		"another":               {one, "https://b.example", "does not describe identity provider"},
		"a page":                {"<html><p>Sign in</html>", "", "not SAML metadata"},
		"no certificate":        {metadata("https://a.example"), "", "no signing certificate"},
		"a damaged certificate": {strings.Replace(one, "<X509Certificate>MII", "<X509Certificate>AAA", 1), "", "cannot be read"},
		"a plain address":       {strings.Replace(one, "https://idp", "http://idp", 1), "", "not an https URL"},
		"no address":            {strings.Replace(one, "HTTP-Redirect", "SOAP", 1), "", "no sign-in address"},
	} {
		p, err := saml.ParseMetadata([]byte(test.text), test.entityID)
		if test.want == "" && (err != nil || test.entityID != "" && p.EntityID() != test.entityID) ||
			test.want != "" && (err == nil || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%s: ParseMetadata: got error %v, want %q (empty means that the provider is found)", name, err, test.want)
		}
	}
}

func TestMeshMetadataListsCurrentAndNextCertificate(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	text, err := f.mesh.Metadata()
	if err != nil {
		t.Fatal(err)
	}

	for _, key := range keys()[1:] {
		c := base64.StdEncoding.EncodeToString(pair(t, key).Leaf.Raw)
		if n := strings.Count(string(text), c); n != 2 {
			t.Errorf("a certificate appears %d times in the metadata, want 2: for signing and for encryption", n)
		}
	}
}

func TestParseKeyRequiresKeyWithMatchingCertificate(t *testing.T) {
	t.Parallel()
	private, certificate, _ := strings.Cut(string(keys()[0]), "-----BEGIN CERTIFICATE-----")
	_, other, _ := strings.Cut(string(keys()[1]), "-----BEGIN CERTIFICATE-----")

	for name, test := range map[string]struct{ text, want string }{
		"as it is made":         {string(keys()[0]), ""},
		"the certificate first": {"-----BEGIN CERTIFICATE-----" + certificate + private, ""},
		"no certificate":        {private, "private key and its certificate"},
		"another certificate":   {private + "-----BEGIN CERTIFICATE-----" + other, "another key"},
		"no PEM":                {"secret", "private key and its certificate"},
	} {
		if _, err := saml.ParseKey([]byte(test.text)); test.want == "" && err != nil ||
			test.want != "" && (err == nil || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%s: ParseKey: got error %v, want %q (empty means no error)", name, err, test.want)
		}
	}
}

// redirectMessage deflates and base64-encodes text, as the HTTP-Redirect binding does for a URL.
func redirectMessage(t testing.TB, text string) string {
	t.Helper()
	var out bytes.Buffer
	w, err := flate.NewWriter(&out, flate.BestCompression)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return base64.StdEncoding.EncodeToString(out.Bytes())
}

func TestEndedReportsSuccessfulLogoutResponse(t *testing.T) {
	t.Parallel()
	const response = `<samlp:LogoutResponse xmlns:samlp="urn:oasis:names:tc:SAML:2.0:protocol">` +
		`<Issuer xmlns="urn:oasis:names:tc:SAML:2.0:assertion">https://idp.example.com</Issuer><samlp:Status>` +
		`<samlp:StatusCode Value="urn:oasis:names:tc:SAML:2.0:status:Success"/></samlp:Status></samlp:LogoutResponse>`

	for name, test := range map[string]struct {
		text string
		want bool
	}{
		"done":     {response, true},
		"not done": {strings.Replace(response, "Success", "Responder", 1), false},
		"a bomb":   {response + strings.Repeat(" ", 1<<20), false},
	} {
		if got := saml.Ended(redirectMessage(t, test.text)); got != test.want {
			t.Errorf("%s: Ended = %v, want %v", name, got, test.want)
		}
		if got := saml.Ended(base64.StdEncoding.EncodeToString([]byte(test.text))); got != test.want {
			t.Errorf("%s: Ended with form encoding = %v, want %v", name, got, test.want)
		}

		f := newForger(t)
		query := url.Values{"SAMLRequest": {redirectMessage(t, test.text)}}.Encode()
		if _, err := f.mesh.ReadSignOut(f.provider, query); err == nil ||
			strings.Contains(err.Error(), "too long") != (name == "a bomb") {
			t.Errorf("%s: ReadSignOut: got error %v, want an error, with \"too long\" only for the decompression bomb",
				name, err)
		}
	}
}

// FuzzAnswers passes arbitrary input to every SAML parser. No input may sign in another user, or sign out
// anyone.
func FuzzAnswers(f *testing.F) {
	forger := newForger(f)
	text, err := etree.NewDocumentWithRoot(forger.signedAssertion()).WriteToBytes()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(text)
	f.Add([]byte(metadata("https://a.example", forger.key.Leaf)))

	f.Fuzz(func(t *testing.T, text []byte) {
		encoded := base64.StdEncoding.EncodeToString(text)
		if answer, err := forger.mesh.Read(forger.provider, encoded, requestID); err == nil &&
			answer.Session.NameID != ana {
			t.Errorf("Read accepted the forged NameID %q", answer.Session.NameID)
		}

		_ = saml.Issuer(encoded)
		_ = saml.Ended(encoded)

		query := url.Values{"SAMLRequest": {redirectMessage(t, string(text))}}.Encode()
		if asked, err := forger.mesh.ReadSignOut(forger.provider, query); err == nil {
			t.Errorf("ReadSignOut accepted an unauthenticated sign-out of %q", asked.NameID)
		}
		if asked, err := forger.mesh.ReadSignOutForm(forger.provider, encoded); err == nil {
			t.Errorf("ReadSignOutForm accepted an unauthenticated sign-out of %q", asked.NameID)
		}
		_, _ = saml.ParseMetadata(text, "")
	})
}
