package saml

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/beevik/etree"
	"github.com/crewjam/saml"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// The default attribute names for a user's email address and name. Entra ID and AD FS use the schemas.… URIs,
// Shibboleth and others use LDAP names (urn:oid:…), and Okta, Google and Keycloak use the names that their
// guides recommend. The lists are never modified.
var (
	emails = []string{"email", "mail", "urn:oid:0.9.2342.19200300.100.1.3", "urn:oid:1.2.840.113549.1.9.1",
		"http://schemas.xmlsoap.org/ws/2005/05/identity/claims/emailaddress"}
	names = []string{"name", "displayName", "urn:oid:2.16.840.1.113730.3.1.241",
		"http://schemas.microsoft.com/identity/claims/displayname", "cn", "urn:oid:2.5.4.3",
		"http://schemas.xmlsoap.org/ws/2005/05/identity/claims/name"}
)

// methods maps SAML authentication classes to the authentication methods used in ID tokens (RFC 8176). It is
// never modified.
var methods = map[string]string{
	"urn:oasis:names:tc:SAML:2.0:ac:classes:Password":                                "pwd",
	"urn:oasis:names:tc:SAML:2.0:ac:classes:PasswordProtectedTransport":              "pwd",
	"urn:oasis:names:tc:SAML:2.0:ac:classes:MobileTwoFactorContract":                 "mfa",
	"http://schemas.microsoft.com/ws/2008/06/identity/authenticationmethod/password": "pwd",
	"https://refeds.org/profile/mfa":                                                 "mfa",
	"http://schemas.microsoft.com/claims/multipleauthn":                              "mfa",
}

// methodsAttribute is the attribute in which Entra ID and AD FS list all authentication methods. Their
// AuthnContextClassRef may mention only the password
// (https://learn.microsoft.com/entra/identity-platform/single-sign-on-saml-protocol).
const methodsAttribute = "http://schemas.microsoft.com/claims/authnmethodsreferences"

// Answer is the verified content of a provider's SAML response about a user.
type Answer struct {
	Session    Session
	at         time.Time // when the user signed in at the provider
	class      string    // the authentication's AuthnContextClassRef
	methods    []string
	attributes map[string][]string
	elements   []*etree.Element // the attributes as XML, including their values' child elements
	unread     error            // non-nil if some attributes could not be read into elements
}

// Session identifies a user's session at the provider. It holds everything that a logout request needs.
type Session struct {
	NameID    string `json:"n"`
	Format    string `json:"f,omitempty"`
	Qualifier string `json:"q,omitempty"`
	For       string `json:"s,omitempty"` // SPNameQualifier
	Index     string `json:"i,omitempty"`
}

// Digest returns a value that is unique among the provider's sessions. The session index is not enough,
// because it may be a small number that many users share. Digest returns "" if the provider sent no session
// index.
func (s Session) Digest() string {
	if s.Index == "" {
		return ""
	}
	sum := sha256.Sum256([]byte(s.NameID + "\x00" + s.Index)) // XML cannot contain NUL
	return hex.EncodeToString(sum[:])
}

func newAnswer(assertion *saml.Assertion) (*Answer, error) {
	id := assertion.Subject.NameID
	if id == nil {
		return nil, fault.New(fault.Unauthenticated, "saml: the answer has no NameID")
	}
	a := &Answer{attributes: map[string][]string{}, Session: Session{NameID: unindent(id.Value),
		Format: id.Format, Qualifier: id.NameQualifier, For: id.SPNameQualifier}}

	for _, s := range assertion.AuthnStatements {
		a.at, a.Session.Index, a.class = s.AuthnInstant, s.SessionIndex, ""
		if class := s.AuthnContext.AuthnContextClassRef; class != nil {
			a.class = strings.TrimSpace(class.Value)
			a.addMethod(class.Value)
		}
	}

	for _, s := range assertion.AttributeStatements {
		for _, attribute := range s.Attributes {
			values := a.attributes[attribute.Name]
			for _, v := range attribute.Values {
				if v.NameID != nil { // eduPersonTargetedID
					v.Value = v.NameID.Value
				}
				values = append(values, unindent(v.Value))
			}
			a.attributes[attribute.Name] = values
		}
	}

	for _, uri := range a.attributes[methodsAttribute] {
		a.addMethod(uri)
	}
	return a, nil
}

func (a *Answer) addMethod(uri string) {
	if method := methods[strings.TrimSpace(uri)]; method != "" && !slices.Contains(a.methods, method) {
		a.methods = append(a.methods, method)
	}
}

// unindent removes the line breaks and indentation around text. It keeps surrounding spaces that have no line
// break, because "ana " may be a different user from "ana".
func unindent(text string) string {
	if rest := strings.TrimLeft(text, whiteSpace); strings.Contains(text[:len(text)-len(rest)], "\n") {
		text = rest
	}
	if rest := strings.TrimRight(text, whiteSpace); strings.Contains(text[len(rest):], "\n") {
		text = rest
	}
	return text
}

// Claims returns the user's information as the JSON claims of an ID token. The groups claim is omitted if the
// groups are unknown; [Answer.Groups] returns the reason.
func (a *Answer) Claims(spec *resource.SAML) ([]byte, error) {
	claims := map[string]any{"auth_time": a.at.Unix(), "amr": a.methods}
	if a.class != "" {
		claims["acr"] = a.class
	}

	switch values := a.attributes[spec.SubjectAttribute]; {
	case spec.SubjectAttribute != "" && len(values) != 1:
		return nil, fault.New(fault.Unauthenticated, "saml: attribute %.100q has %d values, must have one: check "+
			"saml.subject_attribute", spec.SubjectAttribute, len(values))
	case spec.SubjectAttribute != "":
		claims["sub"] = values[0]
	case a.Session.Format == string(saml.TransientNameIDFormat):
		return nil, fault.New(fault.Unauthenticated, "saml: the provider sends another NameID at each sign-in "+
			"(transient): name an attribute that stays the same in saml.subject_attribute, or let the provider send "+
			"a persistent NameID")
	default:
		claims["sub"] = a.Session.NameID
	}

	email := a.first(spec.EmailAttribute, emails)
	if email == "" && spec.EmailAttribute == "" && a.Session.Format == string(saml.EmailAddressNameIDFormat) {
		email = a.Session.NameID
	}
	if email != "" {
		claims["email"] = email
	}
	if name := a.first(spec.NameAttribute, names); name != "" {
		claims["name"] = name
	}
	if found, err := a.Groups(spec); err == nil {
		claims["groups"] = found
	}

	out, err := json.Marshal(claims)
	if err != nil {
		return nil, fault.New(fault.Internal, "saml: claims: %w", err)
	}
	return out, nil
}

// Only returns the value of an attribute if it has exactly one value, and "" otherwise.
func (a *Answer) Only(attribute string) string {
	if values := a.attributes[attribute]; len(values) == 1 {
		return values[0]
	}
	return ""
}

// first returns the first non-empty value of the chosen attribute or, if chosen is empty, of the usual
// attributes.
func (a *Answer) first(chosen string, usual []string) string {
	if chosen != "" {
		usual = []string{chosen}
	}
	for _, name := range usual {
		if i := slices.IndexFunc(a.attributes[name], func(s string) bool { return s != "" }); i >= 0 {
			return a.attributes[name][i]
		}
	}
	return ""
}
