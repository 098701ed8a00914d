package saml

import (
	"bytes"
	"cmp"
	"compress/flate"
	"encoding/base64"
	"encoding/xml"
	"io"
	"net/http"
	"net/url"
	"slices"

	"github.com/crewjam/saml"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const maxSignOut = 64 << 10 // maximum size of a logout message in bytes, compressed or not

// End returns the URL that sends the provider a request to end the user's session. It returns "" if the
// provider has no HTTP-Redirect logout endpoint. The provider echoes state in its response.
func (m Mesh) End(p *Provider, s Session, id, state string) (string, error) {
	sp, err := m.with(p)
	if err != nil {
		return "", err
	}
	to := sp.GetSLOBindingLocation(saml.HTTPRedirectBinding)
	if to == "" {
		return "", nil
	}
	request, err := s.logoutRequest(sp, to, id)
	if err != nil {
		return "", fault.New(fault.Internal, "saml: sign-out: %w", err)
	}
	at, err := sp.RedirectLogoutRequestURL(request, state)
	if err != nil {
		return "", fault.New(fault.Internal, "saml: sign-out: %w", err)
	}
	return at.String(), nil
}

// EndByForm is like End, but uses the HTTP-POST binding. It returns a nil form if the provider does not
// support that binding.
func (m Mesh) EndByForm(p *Provider, s Session, id, state string) (*Form, error) {
	sp, err := m.with(p)
	if err != nil {
		return nil, err
	}
	to := sp.GetSLOBindingLocation(saml.HTTPPostBinding)
	if to == "" {
		return nil, nil //nolint:nilnil // as End returns no address
	}
	request, err := s.logoutRequest(sp, to, id)
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: sign-out: %w", err)
	}
	return newForm(to, "SAMLRequest", request.Element(), state)
}

func (s Session) logoutRequest(sp *saml.ServiceProvider, to, id string) (*saml.LogoutRequest, error) {
	return sp.MakeLogoutRequest(to, s.NameID, saml.WithSessionIndex(s.Index), func(r *saml.LogoutRequest) {
		r.ID = id
		r.NameID = &saml.NameID{Value: s.NameID, Format: s.Format, NameQualifier: s.Qualifier,
			SPNameQualifier: s.For}
	})
}

// Ended reports whether a response to End indicates that the session has ended. The response is not verified,
// because some providers do not sign it, and the browser that delivers it must know the state anyway.
func Ended(answer string) bool {
	var response struct {
		Code struct {
			Value string `xml:"Value,attr"`
		} `xml:"urn:oasis:names:tc:SAML:2.0:protocol Status>StatusCode"`
	}
	return unmarshal(answer, &response) == nil && response.Code.Value == saml.StatusSuccess
}

// SignOut is a provider's request to end a user's sessions.
type SignOut struct {
	ID       string
	NameID   string
	Sessions []string // SessionIndex values; empty means all of the user's sessions
}

// SignOutIssuer returns the provider's entity ID from a logout request, without verifying the request.
func SignOutIssuer(message string) string {
	var claimed struct {
		Issuer string `xml:"urn:oasis:names:tc:SAML:2.0:assertion Issuer"`
	}
	if unmarshal(message, &claimed) != nil {
		return ""
	}
	return claimed.Issuer
}

// ReadSignOut verifies and parses a provider's logout request from a URL query.
func (m Mesh) ReadSignOut(p *Provider, query string) (*SignOut, error) {
	values, err := url.ParseQuery(query)
	if err != nil || len(query) > maxSignOut || SignOutIssuer(values.Get("SAMLRequest")) == "" {
		return nil, fault.New(fault.Invalid, "saml: the request is no message of SAML, or too long")
	}
	sp, err := m.with(p)
	if err != nil {
		return nil, err
	}
	if values.Has("Signature") { // the library refuses a signed query if it has a verifier for XML
		sp.SignatureVerifier = nil
	}

	request, err := sp.ValidateLogoutRequest(&http.Request{Method: http.MethodGet,
		URL: &url.URL{RawQuery: query}})
	if err != nil {
		return nil, refused(err)
	}
	return newSignOut(request), nil
}

// ReadSignOutForm is like ReadSignOut, but takes the SAMLRequest field of a form.
func (m Mesh) ReadSignOutForm(p *Provider, message string) (*SignOut, error) {
	text, err := unpack(message)
	if err != nil {
		return nil, err
	}
	message = base64.StdEncoding.EncodeToString(text)
	if _, err := decode(message); err != nil {
		return nil, fault.Wrap(fault.Invalid, err)
	}
	sp, err := m.with(p)
	if err != nil {
		return nil, err
	}
	request, err := sp.ValidateLogoutRequestForm(message)
	if err != nil {
		return nil, refused(err)
	}
	return newSignOut(request), nil
}

func newSignOut(request *saml.LogoutRequest) *SignOut {
	out := &SignOut{ID: request.ID, NameID: unindent(request.NameID.Value)}
	for _, s := range request.AllSessionIndexes() {
		out.Sessions = append(out.Sessions, unindent(s.Value))
	}
	return out
}

// Confirm returns the URL that tells the provider that the sessions have ended. It returns "" if the provider
// has no HTTP-Redirect logout endpoint.
func (m Mesh) Confirm(p *Provider, s *SignOut, state string) (string, error) {
	sp, err := m.responding(p)
	if err != nil || sp.GetSLOBindingLocation(saml.HTTPRedirectBinding) == "" {
		return "", err
	}
	at, err := sp.MakeRedirectLogoutResponse(s.ID, state)
	if err != nil {
		return "", fault.New(fault.Internal, "saml: sign-out: %w", err)
	}
	return at.String(), nil
}

// ConfirmByForm is like Confirm, but uses the HTTP-POST binding. It returns a nil form if the provider does
// not support that binding.
func (m Mesh) ConfirmByForm(p *Provider, s *SignOut, state string) (*Form, error) {
	sp, err := m.responding(p)
	if err != nil {
		return nil, err
	}
	to := sp.GetSLOBindingLocation(saml.HTTPPostBinding)
	if to == "" {
		return nil, nil //nolint:nilnil // as Confirm returns no address
	}
	response, err := sp.MakeLogoutResponse(to, s.ID)
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: sign-out: %w", err)
	}
	return newForm(to, "SAMLResponse", response.Element(), state)
}

// responding returns a ServiceProvider for sending logout responses, for which a provider may specify a
// different URL than for requests (SAML 2.0 Metadata §2.2.2).
func (m Mesh) responding(p *Provider) (*saml.ServiceProvider, error) {
	sp, err := m.with(p)
	if err != nil {
		return nil, err
	}
	for i := range sp.IDPMetadata.IDPSSODescriptors {
		role := &sp.IDPMetadata.IDPSSODescriptors[i]
		role.SingleLogoutServices = slices.Clone(role.SingleLogoutServices)
		for j, at := range role.SingleLogoutServices {
			role.SingleLogoutServices[j].Location = cmp.Or(at.ResponseLocation, at.Location)
		}
	}
	return sp, nil
}

// unpack returns the XML of a logout message. Messages are compressed for HTTP-Redirect, and some providers
// also compress them for HTTP-POST.
func unpack(message string) ([]byte, error) {
	packed, err := base64.StdEncoding.DecodeString(message)
	if err != nil || len(packed) > maxSignOut {
		return nil, fault.New(fault.Invalid, "saml: the message is not base64, or too long")
	}
	text, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(packed)), maxSignOut+1))
	switch {
	case err == nil && len(text) <= maxSignOut:
		return text, nil
	case bytes.HasPrefix(bytes.TrimLeft(packed, whiteSpace+byteOrderMark), []byte("<")):
		return packed, nil
	}
	return nil, fault.New(fault.Invalid, "saml: the message cannot be decompressed, or is too long")
}

func unmarshal(message string, into any) error {
	text, err := unpack(message)
	if err != nil {
		return err
	}
	if err := xml.Unmarshal(text, into); err != nil {
		return fault.New(fault.Invalid, "saml: the message is no XML: %w", err)
	}
	return nil
}
