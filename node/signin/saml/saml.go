// Package saml implements a SAML 2.0 service provider. It parses identity providers' metadata, builds
// requests to them, and verifies their responses. It only reads and writes messages, and has no cookies,
// sessions or network access.
//
// The package maintains these invariants. A response is valid only for the request that it refers to and at
// the URL to which it was sent. Only content signed by a key in the provider's metadata is used. Every
// message is checked against a size limit before it is parsed.
//
// Package node/signin/login tracks the outstanding requests, and policies decide what a user may do.
package saml

import (
	"bytes"
	"encoding/base64"
	"encoding/xml"
	"errors"
	"net/url"
	"strings"
	"time"

	"github.com/beevik/etree"
	"github.com/crewjam/saml"
	dsig "github.com/russellhaering/goxmldsig"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// MaxAnswer is the maximum size of a provider's response, in bytes. It leaves room for a few thousand groups.
const MaxAnswer = 512 << 10

// maxTags limits the number of XML tags in a response, because anyone can send a response and many small
// elements are slow to parse.
const maxTags = 20_000

// Mesh describes the mesh as a service provider.
type Mesh struct {
	EntityID string // the URL at which Metadata is served
	Callback string // the URL that receives responses, by POST
	SignOut  string // the URL that receives logout messages, by GET or POST
	Keys     []Key  // the first key is used for signing
	Now      time.Time
}

// Request holds the parameters of an authentication request to a provider.
type Request struct {
	ID    string // echoed in the response; must start with a letter or _
	State string // RelayState, returned with the response; at most 80 bytes
	Force bool   // forces the user to reauthenticate
	// NameIDFormat is the URI of the required NameID format. If empty, the provider uses its configured format.
	NameIDFormat string
	// Classes is a space-separated list of authentication classes, one of which the authentication must match
	// exactly. If empty, any class is accepted. Read does not check the class.
	Classes string
}

// Form is an HTML form that the browser must submit by POST.
type Form struct {
	Address string
	Fields  map[string]string
}

func (m Mesh) with(p *Provider) (*saml.ServiceProvider, error) {
	if len(m.Keys) == 0 {
		return nil, fault.New(fault.Internal, "saml: there is no key")
	}
	callback, err := url.Parse(m.Callback)
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: callback: %w", err)
	}
	signOut, err := url.Parse(m.SignOut)
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: sign-out: %w", err)
	}

	sp := &saml.ServiceProvider{
		EntityID: m.EntityID, AcsURL: *callback, SloURL: *signOut,
		Key: m.Keys[0].private, Certificate: m.Keys[0].certificate,
		SignatureMethod: dsig.RSASHA256SignatureMethod, RejectSHA1Signatures: true,
		AssertionConsumerServiceBindings: []string{saml.HTTPPostBinding},
		LogoutBindings:                   []string{saml.HTTPRedirectBinding, saml.HTTPPostBinding},
		MetadataOmitValidUntil:           true, SignatureVerifier: &verifier{},
		// With this value, the library omits the NameID format from requests. Keycloak would treat an explicit
		// "unspecified" as a request for the user name, regardless of its configuration (getNameIdFormat in its
		// SamlProtocol.java).
		AuthnNameIDFormat:       saml.UnspecifiedNameIDFormat,
		RejectUnknownConditions: true, RejectExpiredIDPMetadata: true,
		// The metadata determines which keys are valid. Providers may leave expired certificates in it (SAML V2.0
		// Metadata Interoperability Profile 1.0 §2.6.1).
		IgnoreCertificateExpiry: true,
		Clock:                   dsig.NewFakeClockAt(m.Now), // the time of this request
	}

	for _, k := range m.Keys[1:] {
		sp.DecryptionKeys = append(sp.DecryptionKeys, k.private)
	}
	if p != nil {
		sp.IDPMetadata = p.at(m.Now)
	}
	return sp, nil
}

// Metadata returns the mesh's service provider metadata, including all its certificates.
func (m Mesh) Metadata() ([]byte, error) {
	sp, err := m.with(nil)
	if err != nil {
		return nil, err
	}

	about := sp.Metadata()
	role := &about.SPSSODescriptors[0]
	own := role.KeyDescriptors
	for _, k := range m.Keys[1:] {
		for _, d := range own {
			d.KeyInfo.X509Data.X509Certificates = []saml.X509Certificate{
				{Data: base64.StdEncoding.EncodeToString(k.certificate.Raw)}}
			role.KeyDescriptors = append(role.KeyDescriptors, d)
		}
	}

	body, err := xml.MarshalIndent(about, "", "  ")
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: metadata: %w", err)
	}
	return append([]byte(xml.Header), body...), nil
}

// SignIn returns the URL that sends an authentication request to the provider. If the provider supports only
// the HTTP-POST binding, it returns a form instead.
func (m Mesh) SignIn(p *Provider, r Request) (address string, form *Form, err error) {
	sp, err := m.with(p)
	if err != nil {
		return "", nil, err
	}

	to, binding := sp.GetSSOBindingLocation(saml.HTTPRedirectBinding), saml.HTTPRedirectBinding
	if to == "" {
		to, binding = sp.GetSSOBindingLocation(saml.HTTPPostBinding), saml.HTTPPostBinding
	}
	// Create the request unsigned. It is signed once the remaining fields are set.
	request, err := sp.MakeAuthenticationRequest(to, saml.HTTPRedirectBinding, saml.HTTPPostBinding)
	if err != nil {
		return "", nil, fault.New(fault.Internal, "saml: request: %w", err)
	}

	request.ID = r.ID
	if r.NameIDFormat != "" {
		request.NameIDPolicy.Format = &r.NameIDFormat
	}
	if r.Force {
		request.ForceAuthn = &r.Force
	}
	if r.Classes != "" {
		request.RequestedAuthnContext = &saml.RequestedAuthnContext{Comparison: "exact",
			AuthnContextClassRefs: strings.Fields(r.Classes)}
	}

	if binding == saml.HTTPRedirectBinding {
		at, err := request.Redirect(r.State, sp)
		if err != nil {
			return "", nil, fault.New(fault.Internal, "saml: request: %w", err)
		}
		return at.String(), nil, nil
	}

	if err := sp.SignAuthnRequest(request); err != nil {
		return "", nil, fault.New(fault.Internal, "saml: request: %w", err)
	}
	form, err = newForm(to, "SAMLRequest", request.Element(), r.State)
	return "", form, err
}

// newForm encodes a message for the HTTP-POST binding.
func newForm(to, field string, message *etree.Element, state string) (*Form, error) {
	body, err := etree.NewDocumentWithRoot(message).WriteToBytes()
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: encode %s: %w", field, err)
	}
	form := &Form{to, map[string]string{field: base64.StdEncoding.EncodeToString(body)}}
	if state != "" {
		form.Fields["RelayState"] = state
	}
	return form, nil
}

// Read verifies and parses the provider's response to the request with the given ID.
func (m Mesh) Read(p *Provider, answer, id string) (*Answer, error) {
	body, err := decode(answer)
	if err != nil {
		return nil, err
	}
	sp, err := m.with(p)
	if err != nil {
		return nil, err
	}

	verified := &verifier{}
	sp.SignatureVerifier = verified
	assertion, err := sp.ParseXMLResponse(body, []string{id}, sp.AcsURL)
	if err != nil && saysNoAuthnContext(body) {
		return nil, fault.New(fault.Denied, "saml: NoAuthnContext: %w", ErrNoSuchClass)
	}
	if err != nil {
		return nil, refused(err)
	}

	a, err := newAnswer(assertion)
	if err != nil {
		return nil, err
	}
	a.elements, a.unread = verified.attributes(m.Keys)
	return a, nil
}

// decode returns the XML of a base64-encoded response. It rejects document type declarations, because SAML
// does not need them and some parsers expand their entities.
func decode(answer string) ([]byte, error) {
	if len(answer) > MaxAnswer {
		return nil, fault.New(fault.Unauthenticated, "saml: the answer has %d bytes, at most %d", len(answer),
			MaxAnswer)
	}

	body, err := base64.StdEncoding.DecodeString(answer)
	if err != nil {
		return nil, fault.New(fault.Unauthenticated, "saml: the answer is not base64")
	}
	if n := bytes.Count(body, []byte("<")); n > maxTags {
		return nil, fault.New(fault.Unauthenticated, "saml: the answer has %d tags, at most %d", n, maxTags)
	}

	for rest := body; ; {
		_, after, found := bytes.Cut(rest, []byte("<!"))
		if !found {
			return body, nil
		}
		if !bytes.HasPrefix(after, []byte("--")) && !bytes.HasPrefix(after, []byte("[CDATA[")) {
			return nil, fault.New(fault.Unauthenticated, "saml: the answer has a document type declaration")
		}
		rest = after
	}
}

// ErrNoSuchClass indicates that the provider cannot satisfy any of Request.Classes. Providers need not sign
// such a response, so it is not verified.
var ErrNoSuchClass = errors.New("the provider cannot deliver this class of authentication")

// saysNoAuthnContext reports whether a response's second-level status code is NoAuthnContext. The library's
// error omits that code.
func saysNoAuthnContext(body []byte) bool {
	var answer struct{ Status saml.Status }
	if xml.Unmarshal(body, &answer) != nil {
		return false
	}
	detail := answer.Status.StatusCode.StatusCode
	return detail != nil && detail.Value == saml.StatusNoAuthnContext
}

// errSignature indicates that a response is not signed by any key in the provider's metadata.
var errSignature = errors.New("no key in the provider's metadata has signed this")

// WrongKey reports whether err means that the response could become valid after reloading the provider's
// metadata.
func WrongKey(err error) bool { return errors.Is(err, errSignature) }

// refused returns an error with the reason why the library rejected a message, which the library's own error
// message omits.
func refused(err error) error {
	if invalid, ok := errors.AsType[*saml.InvalidResponseError](err); ok {
		err = invalid.PrivateErr
	}
	if errors.Is(err, saml.ErrUnsupported) || !errors.Is(err, saml.ErrInvalidSignature) {
		return fault.New(fault.Unauthenticated, "saml: %.500s", err)
	}
	return fault.New(fault.Unauthenticated, "saml: %w: %.500s", errSignature, err)
}

// Issuer returns the provider's entity ID from a response, without verifying the response.
func Issuer(answer string) string {
	body, err := decode(answer)
	if err != nil {
		return ""
	}
	var claimed struct {
		Issuer string `xml:"urn:oasis:names:tc:SAML:2.0:assertion Issuer"`
	}
	if xml.Unmarshal(body, &claimed) != nil {
		return ""
	}
	return claimed.Issuer
}
