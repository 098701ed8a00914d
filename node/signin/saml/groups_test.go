package saml_test

import (
	"encoding/base64"
	"slices"
	"strings"
	"testing"

	"github.com/beevik/etree"
	"github.com/crewjam/saml/xmlenc"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

func (f *forger) read(response *etree.Element) *saml.Answer {
	f.t.Helper()
	answer, err := f.mesh.Read(f.provider, encode(f.t, response), requestID)
	if err != nil {
		f.t.Fatal(err)
	}
	return answer
}

func TestGroupsAreParsedOrReportedAsUnknown(t *testing.T) {
	t.Parallel()
	const xsi = ` xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" `
	in := func(values ...string) string { return attribute("groups", values...) }
	raw := func(inner string) string { return `<saml:Attribute Name="groups">` + inner + `</saml:Attribute>` }

	for name, test := range map[string]struct {
		attributes string
		want       []string // nil means that the groups are unknown, and Groups returns an error
	}{
		"indented":          {in("\n\t\teng\n\t", " R and D "), []string{"eng", "R and D"}},
		"a comment":         {in("<!-- a -->con<!-- b -->tractors"), []string{"contractors"}},
		"a list":            {in("eng,ops"), []string{"eng,ops"}},
		"repeated":          {in("eng") + attribute("mail", ana) + in("ops"), []string{"eng", "ops"}},
		"in two statements": {in("eng") + "</saml:AttributeStatement><saml:AttributeStatement>" + in("ops"), []string{"eng", "ops"}},
		"of Keycloak":       {attribute("Role", "user") + attribute("member", "eng") + attribute("Groups", "ops"), []string{"user", "eng", "ops"}},
		"nil":               {raw(`<saml:AttributeValue` + xsi + `xsi:nil="true"/>`), []string{}},
		"empty":             {in("", "eng"), []string{"eng"}},
		"a NameID":          {in("\n<saml:NameID>eng</saml:NameID>\n"), []string{"eng"}},
		"nested":            {in("<group><id>7</id><name>eng</name></group>"), []string{"eng"}},
		// https://github.com/gravitational/teleport/issues/34418
		"of Cloudflare Access": {in("\n <name xmlns=\"http://www.w3.org/2001/XMLSchema\""+xsi+"xsi:type=\"xs:string\">eng</name>\n"+
			" <id>7</id>\n", "<id>8</id><name>\n ops\n</name><email>ops@example.com</email>"), []string{"eng", "ops"}},

		"not sent":               {attributes: attribute("teams", "eng")},
		"only an id":             {attributes: in("eng", "<id>7</id>")},
		"an empty name":          {attributes: in("<name/><id>7</id>")},
		"two names":              {attributes: in("<name>eng</name><name>ops</name>")},
		"an unknown element":     {attributes: in("<name>eng</name><parent>ops</parent>")},
		"text and an element":    {attributes: in("eng<name>ops</name>")},
		"text without a value":   {attributes: raw("eng")},
		"another kind of value":  {attributes: raw("<saml:Value>eng</saml:Value>")},
		"in an XML attribute":    {attributes: in(`<group name="eng"/>`)},
		"base64":                 {attributes: raw(`<saml:AttributeValue` + xsi + `xsi:type="xs:base64Binary">ZW5n</saml:AttributeValue>`)},
		"one attribute of two":   {attributes: attribute("Role", "user") + in("<x>eng</x>")},
		"Entra ID links to them": {attributes: in("eng") + attribute("http://schemas.microsoft.com/claims/groups.link", "https://graph.example")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			f.attributes = test.attributes
			got, err := f.read(f.signedAssertion()).Groups(&resource.SAML{})
			if (err != nil) != (test.want == nil) || !slices.Equal(got, test.want) {
				t.Errorf("Groups = %q, error %v; want %q (nil means an error)", got, err, test.want)
			}
		})
	}
}

func TestGroupsAreReadWithAnySigningAndEncryption(t *testing.T) {
	t.Parallel()
	const space = "urn:oasis:names:tc:SAML:2.0:assertion"
	alone := func(f *forger) *etree.Element {
		r := f.response()
		assertionOf(r).CreateAttr("xmlns:saml", space)
		return r
	}

	for name, protect := range map[string]func(f *forger) *etree.Element{
		"a signed response":       func(f *forger) *etree.Element { return f.sign(f.response()) },
		"both signed":             func(f *forger) *etree.Element { return f.sign(f.signedAssertion()) },
		"signed, then encrypted":  func(f *forger) *etree.Element { return f.encrypted(f.signedAssertion(), keys()[1]) },
		"encrypted, then signed":  func(f *forger) *etree.Element { return f.sign(f.encrypted(alone(f), keys()[2])) },
		"signed before and after": func(f *forger) *etree.Element { return f.sign(f.encrypted(f.signedAssertion(), keys()[1])) },
		"the key beside the data": func(f *forger) *etree.Element {
			r := f.encrypted(alone(f), keys()[1])
			key := r.FindElement("//EncryptedKey")
			key.Parent().RemoveChild(key)
			key.CreateAttr("xmlns:ds", "http://www.w3.org/2000/09/xmldsig#")
			r.FindElement("./EncryptedAssertion").AddChild(key)
			return f.sign(r)
		},
		"an encrypted attribute": func(f *forger) *etree.Element {
			text := strings.Replace(f.attributes, " Name=", ` xmlns:saml="`+space+`" Name=`, 1)
			data, err := xmlenc.OAEP().Encrypt(pair(f.t, keys()[1]).Leaf, []byte(text), nil)
			if err != nil {
				f.t.Fatal(err)
			}
			f.attributes = "<saml:EncryptedAttribute/>"
			r := f.response()
			r.FindElement("//EncryptedAttribute").AddChild(data)
			return f.sign(r)
		},
		"groups that are added to the signature": func(f *forger) *etree.Element {
			r := f.signedAssertion()
			added := r.FindElement("//AttributeStatement").Copy()
			added.FindElement(".//name").SetText("admins")
			r.FindElement("//Signature").CreateElement("ds:Object").AddChild(added)
			r.AddChild(added.Copy())
			return r
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			f.attributes = attribute("groups", "<name>eng</name><id>7</id>")
			if got, err := f.read(protect(f)).Groups(&resource.SAML{}); err != nil || !slices.Equal(got, []string{"eng"}) {
				t.Errorf("Groups = %q, error %v; want [eng]", got, err)
			}
		})
	}
}

func TestGroupsInCDATAAreRead(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	f.attributes = attribute("groups", "\n R&amp;D\n")
	text, err := etree.NewDocumentWithRoot(f.signedAssertion()).WriteToString()
	if text = strings.Replace(text, "R&amp;D", "<![CDATA[R&]]>D", 1); err != nil || !strings.Contains(text, "CDATA") {
		t.Fatal(text, err)
	}

	answer, err := f.mesh.Read(f.provider, base64.StdEncoding.EncodeToString([]byte(text)), requestID)
	if err != nil {
		t.Fatal(err)
	}

	if got, err := answer.Groups(&resource.SAML{}); err != nil || !slices.Equal(got, []string{"R&D"}) {
		t.Errorf("Groups = %q, error %v; want [R&D]", got, err)
	}
}

func TestGroupsAreUnknownWithTwoAssertions(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	f.attributes = attribute("groups", "eng")
	response := f.response()
	second := assertionOf(response).Copy()
	second.CreateAttr("ID", "_second")
	second.FindElement(".//AttributeValue").SetText("contractors")
	response.AddChild(second)

	if got, err := f.read(f.sign(response)).Groups(&resource.SAML{}); err == nil {
		t.Errorf("Groups of a response with two assertions = %q, want an error", got)
	}
}

func TestClaimsMapMFAAttributeAndTrimWhitespaceFromValues(t *testing.T) {
	t.Parallel()
	// https://learn.microsoft.com/entra/identity-platform/single-sign-on-saml-protocol
	const (
		methods  = "http://schemas.microsoft.com/claims/authnmethodsreferences"
		password = "http://schemas.microsoft.com/ws/2008/06/identity/authenticationmethod/password"
		several  = "http://schemas.microsoft.com/claims/multipleauthn"
	)

	for name, test := range map[string]struct{ attributes, nameID, class, want string }{
		"a password":         {attributes: attribute(methods, password), want: `"amr":["pwd"]`},
		"a second factor":    {attributes: attribute(methods, password, several), want: `"amr":["pwd","mfa"]`},
		"indented":           {attributes: attribute(methods, "\n  "+several+"\n"), want: `"amr":["pwd","mfa"]`},
		"another attribute":  {attributes: attribute("groups", several), want: `"amr":["pwd"]`},
		"an indented class":  {class: "\n https://refeds.org/profile/mfa\n", want: `"amr":["mfa"]`},
		"a phone":            {class: "urn:oasis:names:tc:SAML:2.0:ac:classes:MobileTwoFactorContract", want: `"amr":["mfa"]`},
		"an indented NameID": {nameID: "\n  " + ana + "\n ", want: `"email":"` + ana + `","sub":"` + ana + `"`},
		"a NameID's space":   {nameID: "ana ", want: `"sub":"ana "`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newForger(t)
			f.attributes = test.attributes
			response := f.response()
			if test.class != "" {
				response.FindElement("//AuthnContextClassRef").SetText(test.class)
			}
			if test.nameID != "" {
				nameIDOf(response).SetText(test.nameID)
			}

			got, err := f.read(f.sign(response)).Claims(&resource.SAML{})
			if err != nil || !strings.Contains(string(got), test.want) {
				t.Errorf("Claims = %s, error %v; want them to contain %s", got, err, test.want)
			}
		})
	}
}
