package idpsuite_test

import (
	"bytes"
	"cmp"
	"compress/flate"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/xml"
	"fmt"
	"html"
	"math/big"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/beevik/etree"
	dsig "github.com/russellhaering/goxmldsig"

	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// samlProfile describes the assertions and logout messages of a SAML provider.
type samlProfile struct {
	format     string // NameID format
	attributes func(at *ssoSession) map[string][]string
	signOut    string // binding for Single Logout messages; empty if unsupported

	opaqueID      bool // the NameID is an object ID instead of the email
	signsResponse bool // the signature covers the response instead of the assertion
}

func (p *samlProfile) nameID(a *account) string {
	if p.opaqueID {
		return fmt.Sprintf("00000000-0000-4000-8000-%012d", a.number)
	}
	return a.email()
}

const (
	persistent = "urn:oasis:names:tc:SAML:2.0:nameid-format:persistent"
	redirect   = "urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect"
	post       = "urn:oasis:names:tc:SAML:2.0:bindings:HTTP-POST"
	protocol   = "urn:oasis:names:tc:SAML:2.0:protocol"
	assertions = "urn:oasis:names:tc:SAML:2.0:assertion"
	success    = `<p:Status><p:StatusCode Value="urn:oasis:names:tc:SAML:2.0:status:Success"/></p:Status>`
)

// samlProfiles returns the SAML providers, set up as docs/identity-providers/saml.md says. All three report
// the Password authentication context class, even after a second factor. Only Entra ID can be asked for
// another class.
func samlProfiles() []profile {
	plain := func(at *ssoSession) map[string][]string {
		return map[string][]string{"email": {at.email()}, "groups": at.groups}
	}
	x509Class := classProfile{strong: "urn:oasis:names:tc:SAML:2.0:ac:classes:X509", unmet: "NoAuthnContext"}

	return []profile{
		// Checked against single-sign-on-saml-protocol (dated 2024-04-08) and single-sign-out-saml-protocol
		// (2024-01-30) at learn.microsoft.com/entra/identity-platform. They do not say what happens if the user
		// cannot meet the class, so the status follows SAML Core 2.0 §3.3.2.2.1.
		{name: "entra-saml", title: "Entra ID by [SAML](saml.md)", source: hostedDocs, staff: "staff",
			report: logoutRequest, classes: x509Class, saml: &samlProfile{
				format: persistent, signOut: redirect, opaqueID: true,
				attributes: func(at *ssoSession) map[string][]string {
					const microsoft = "http://schemas.microsoft.com/"
					methods := []string{microsoft + "ws/2008/06/identity/authenticationmethod/password"}
					if at.secondFactor {
						methods = append(methods, microsoft+"claims/multipleauthn")
					}
					return map[string][]string{
						"http://schemas.xmlsoap.org/ws/2005/05/identity/claims/emailaddress": {at.email()},
						microsoft + "ws/2008/06/identity/claims/groups":                      at.groups,
						microsoft + "claims/authnmethodsreferences":                          methods,
					}
				}}},
		// Checked against the unversioned page support.google.com/a/answer/6087519, with "Signed response". Only
		// third parties confirm that there is no Single Logout. Support for ForceAuthn is unconfirmed.
		{name: "google-saml", title: "Google by SAML", source: hostedDocs, staff: "staff", saml: &samlProfile{
			format: "urn:oasis:names:tc:SAML:1.1:nameid-format:emailAddress", attributes: plain, signsResponse: true}},
		// Checked against the unversioned page developer.okta.com/docs/guides/single-logout: with that Early
		// Access feature, Okta posts its logout requests. The content of assertions is unconfirmed.
		{name: "okta-saml", title: "Okta by SAML", source: hostedDocs, staff: "staff",
			report: logoutRequest, saml: &samlProfile{
				format: persistent, attributes: plain, signOut: post}},
	}
}

var samlCertificate = sync.OnceValue(func() []byte {
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotBefore: time.Now().Add(-time.Hour),
		NotAfter: time.Now().AddDate(1, 0, 0)}
	return certtest.SelfSignedWithKey(template, signingKey()).Raw
})

func (s *server) serveSAML(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/metadata" {
		signOut := ""
		if s.saml.signOut != "" {
			signOut = fmt.Sprintf(`<SingleLogoutService Binding="%s" Location="%s/slo"/>`, redirect, s.url)
		}
		fmt.Fprintf(w, `<EntityDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata" entityID="%[1]s">
			<IDPSSODescriptor protocolSupportEnumeration="%[2]s"><KeyDescriptor use="signing">
			<KeyInfo xmlns="http://www.w3.org/2000/09/xmldsig#"><X509Data><X509Certificate>%[3]s</X509Certificate>
			</X509Data></KeyInfo></KeyDescriptor>%[4]s<SingleSignOnService Binding="%[5]s" Location="%[1]s/sso"/>
			</IDPSSODescriptor></EntityDescriptor>`, s.url, protocol,
			base64.StdEncoding.EncodeToString(samlCertificate()), signOut, redirect)
		return
	}

	if r.FormValue("SAMLResponse") != "" { // the mesh's response to the provider's LogoutRequest
		return
	}

	var request struct {
		ID         string `xml:",attr"`
		Back       string `xml:"AssertionConsumerServiceURL,attr"`
		ForceAuthn bool   `xml:",attr"`
		Issuer     string
		Classes    []string `xml:"RequestedAuthnContext>AuthnContextClassRef"`
	}
	deflated, _ := base64.StdEncoding.DecodeString(r.FormValue("SAMLRequest"))
	if err := xml.NewDecoder(flate.NewReader(bytes.NewReader(deflated))).Decode(&request); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	if r.URL.Path == "/slo" {
		if at := s.sessionOf(r); at != nil {
			at.ended = true
		}
		back := s.mesh.In(region).URL(nodetest.SignInHost, "/.iapmesh/saml/sign_out")
		s.sendSAML(w, r, s.saml.signOut, back, s.message("LogoutResponse", request.ID, back, ""))
	} else if at := s.signIn(w, r, request.ForceAuthn); at != nil {
		if unmet := s.classes.deliver(at, request.Classes); unmet != "" {
			status := strings.Replace(success, `Success"/>`,
				`Responder"><p:StatusCode Value="urn:oasis:names:tc:SAML:2.0:status:`+unmet+`"/></p:StatusCode>`, 1)
			refusal := strings.Replace(s.message("Response", request.ID, request.Back, ""), success, status, 1)
			s.sendSAML(w, r, post, request.Back, refusal)
			return
		}

		assertion := s.assertion(at, request.ID, request.Back, request.Issuer)
		if s.saml.signsResponse {
			s.sendSAML(w, r, post, request.Back, s.signXML(s.message("Response", request.ID, request.Back, assertion)))
			return
		}
		s.sendSAML(w, r, post, request.Back, s.message("Response", request.ID, request.Back, s.signXML(assertion)))
	}
}

func instant(t time.Time) string { return t.UTC().Format(time.RFC3339) }

func (s *server) message(kind, inResponseTo, destination, content string) string {
	return fmt.Sprintf(`<p:%s xmlns:p="%s" ID="_%s" Version="2.0" IssueInstant="%s" InResponseTo="%s" `+
		`Destination="%s"><Issuer xmlns="%s">%s</Issuer>%s%s</p:%[1]s>`, kind, protocol, rand.Text(),
		instant(s.mesh.Now()), inResponseTo, destination, assertions, s.url, success, content)
}

func (s *server) assertion(at *ssoSession, inResponseTo, recipient, audience string) string {
	at.index = rand.Text()
	var attributes strings.Builder
	for name, values := range s.saml.attributes(at) {
		fmt.Fprintf(&attributes, `<Attribute Name="%s"><AttributeValue>%s</AttributeValue></Attribute>`, name,
			strings.Join(values, "</AttributeValue><AttributeValue>"))
	}

	now := s.mesh.Now()
	return fmt.Sprintf(`<Assertion xmlns="%s" ID="_%s" Version="2.0" IssueInstant="%s">
		<Issuer>%s</Issuer><Subject><NameID Format="%s">%s</NameID>
		<SubjectConfirmation Method="urn:oasis:names:tc:SAML:2.0:cm:bearer">
		<SubjectConfirmationData InResponseTo="%s" Recipient="%s" NotOnOrAfter="%s"/></SubjectConfirmation></Subject>
		<Conditions NotBefore="%[3]s" NotOnOrAfter="%[9]s"><AudienceRestriction><Audience>%s</Audience>
		</AudienceRestriction></Conditions><AuthnStatement AuthnInstant="%s" SessionIndex="%s"><AuthnContext>
		<AuthnContextClassRef>%s</AuthnContextClassRef></AuthnContext>
		</AuthnStatement><AttributeStatement>%s</AttributeStatement></Assertion>`, assertions, rand.Text(),
		instant(now), s.url, s.saml.format, s.saml.nameID(at.account), inResponseTo, recipient,
		instant(now.Add(5*time.Minute)), audience, instant(at.began), at.index,
		cmp.Or(at.class, "urn:oasis:names:tc:SAML:2.0:ac:classes:Password"),
		&attributes)
}

func (s *server) signXML(element string) string {
	doc := etree.NewDocument()
	if err := doc.ReadFromString(element); err != nil {
		s.t.Error(err)
		return ""
	}

	signer, _ := dsig.NewSigningContext(signingKey(), [][]byte{samlCertificate()})
	signer.Canonicalizer = dsig.MakeC14N10ExclusiveCanonicalizerWithPrefixList("")
	signed, err := signer.SignEnveloped(doc.Root())
	if err != nil {
		s.t.Error(err)
		return ""
	}

	doc.SetRoot(signed)
	text, _ := doc.WriteToString()
	return text
}

// sendSAML sends the browser back to the mesh with a SAML response, using the given binding.
func (s *server) sendSAML(w http.ResponseWriter, r *http.Request, binding, to, message string) {
	if binding == post {
		fmt.Fprintf(w, `<html><form method="post" action="%s"><input type="hidden" name="SAMLResponse" value="%s">`+
			`<input type="hidden" name="RelayState" value="%s"></form></html>`, to,
			base64.StdEncoding.EncodeToString([]byte(message)), html.EscapeString(r.FormValue("RelayState")))
		return
	}

	query := url.Values{"SAMLResponse": {deflate(message)}, "RelayState": {r.FormValue("RelayState")}}
	http.Redirect(w, r, to+"?"+query.Encode(), http.StatusFound)
}

func deflate(message string) string {
	var deflated bytes.Buffer
	z, _ := flate.NewWriter(&deflated, flate.DefaultCompression)
	_, _ = z.Write([]byte(message))
	_ = z.Close()
	return base64.StdEncoding.EncodeToString(deflated.Bytes())
}

// logoutRequest returns the SAML LogoutRequest that the browser sends to the mesh after a sign-out at the
// provider.
func logoutRequest(s *server, at *ssoSession) *http.Request {
	to := s.mesh.In(region).URL(nodetest.SignInHost, "/.iapmesh/saml/sign_out")
	message := fmt.Sprintf(`<p:LogoutRequest xmlns:p="%s" xmlns="%s" ID="_%s" Version="2.0" IssueInstant="%s" `+
		`Destination="%s"><Issuer>%s</Issuer><NameID Format="%s">%s</NameID><p:SessionIndex>%s</p:SessionIndex>`+
		`</p:LogoutRequest>`, protocol, assertions, rand.Text(), instant(s.mesh.Now()), to, s.url, s.saml.format,
		s.saml.nameID(at.account), at.index)

	if s.saml.signOut == post {
		form := url.Values{"SAMLRequest": {base64.StdEncoding.EncodeToString([]byte(s.signXML(message)))}}
		r, _ := http.NewRequestWithContext(s.t.Context(), http.MethodPost, to, strings.NewReader(form.Encode()))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		return r
	}

	query := url.Values{"SAMLRequest": {deflate(message)}, "SigAlg": {dsig.RSASHA256SignatureMethod}}.Encode()
	digest := sha256.Sum256([]byte(query))
	signature, _ := rsa.SignPKCS1v15(nil, signingKey(), crypto.SHA256, digest[:])
	r, _ := http.NewRequestWithContext(s.t.Context(), http.MethodGet,
		to+"?"+query+"&Signature="+url.QueryEscape(base64.StdEncoding.EncodeToString(signature)), nil)
	return r
}
