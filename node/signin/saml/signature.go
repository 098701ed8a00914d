package saml

import (
	"crypto/x509"
	"errors"

	"github.com/beevik/etree"
	"github.com/crewjam/saml/xmlenc"
	dsig "github.com/russellhaering/goxmldsig"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// verifier verifies the signatures of one message for the library, and remembers the elements that they
// cover. This is needed because the library keeps only the text of an attribute value and drops its child
// elements.
//
// We parse metadata and groups ourselves, because the library rejects a document over one bad entry and drops
// child elements, which could hide a group from a deny rule.
type verifier struct{ signed []*etree.Element }

// VerifySignature implements saml.SignatureVerifier.
func (v *verifier) VerifySignature(context *dsig.ValidationContext, el *etree.Element) error {
	_, err := v.VerifySignedElement(context, el)
	return err
}

// VerifySignedElement implements saml.SignedElementVerifier. It tries each key in the metadata. It ignores
// the certificate embedded in the signature, which proves nothing and which Go may fail to parse.
func (v *verifier) VerifySignedElement(
	context *dsig.ValidationContext, el *etree.Element,
) (*etree.Element, error) {
	certificates, err := context.CertificateStore.Certificates()
	if err != nil {
		return nil, err
	}

	el = el.Copy()
	for _, signature := range el.SelectElements("Signature") {
		if signature.NamespaceURI() != dsig.Namespace {
			continue
		}
		for _, info := range signature.SelectElements("KeyInfo") {
			signature.RemoveChild(info)
		}
	}

	err = errors.New("there is no certificate")
	for _, certificate := range certificates {
		one := *context
		one.CertificateStore = &dsig.MemoryX509CertificateStore{Roots: []*x509.Certificate{certificate}}
		var signed *etree.Element
		if signed, err = one.Validate(el); err == nil {
			v.signed = append(v.signed, signed.Copy())
			return signed, nil
		}
	}
	return nil, err
}

// attributes returns the Attribute elements of a response that the library has accepted. It reads only signed
// content.
func (v *verifier) attributes(keys []Key) ([]*etree.Element, error) {
	assertion, err := v.assertion(keys)
	if err != nil {
		return nil, err
	}
	var found []*etree.Element
	for _, statement := range assertion.SelectElements("AttributeStatement") {
		found = append(found, statement.SelectElements("Attribute")...)
		for _, encrypted := range statement.SelectElements("EncryptedAttribute") {
			attribute, err := decrypt(encrypted, keys)
			if err != nil {
				return nil, err
			}
			found = append(found, attribute)
		}
	}
	return found, nil
}

// assertion returns the response's single assertion. It relies on the library, which verifies a response
// before its assertions, and rejects an unsigned response with several assertions.
func (v *verifier) assertion(keys []Key) (*etree.Element, error) {
	if len(v.signed) == 0 {
		return nil, fault.New(fault.Internal, "no signature was verified")
	}
	outer := v.signed[0]
	if outer.Tag == "Assertion" {
		return outer, nil
	}
	plain, encrypted := outer.SelectElements("Assertion"), outer.SelectElements("EncryptedAssertion")
	switch n := len(plain) + len(encrypted); {
	case n != 1:
		return nil, fault.New(fault.Unauthenticated, "the answer has %d assertions, and only one is read", n)
	case len(v.signed) > 1:
		return v.signed[1], nil
	case len(plain) == 1:
		return plain[0], nil
	}
	return decrypt(encrypted[0], keys)
}

// maxEncryptedKeys limits the work for one element, which may be encrypted for several recipients.
const maxEncryptedKeys = 16

// decrypt decrypts an EncryptedAssertion or EncryptedAttribute, which must be covered by a verified
// signature.
func decrypt(encrypted *etree.Element, keys []Key) (*etree.Element, error) {
	failed := fault.New(fault.Unauthenticated, "an %s cannot be decrypted", encrypted.Tag)
	data := encrypted.SelectElement("EncryptedData")
	if data == nil {
		return nil, failed
	}

	inside := data.FindElements("./KeyInfo/EncryptedKey")
	wrapped := append(encrypted.SelectElements("EncryptedKey"), inside...)
	data = data.Copy()
	for _, info := range data.SelectElements("KeyInfo") { // otherwise xmlenc would look for the key again
		data.RemoveChild(info)
	}

	for _, w := range wrapped[:min(len(wrapped), maxEncryptedKeys)] {
		for _, key := range keys {
			secret, err := xmlenc.Decrypt(key.private, w)
			if err != nil {
				continue
			}
			text, err := xmlenc.Decrypt(secret, data)
			document := etree.NewDocument()
			if err == nil && document.ReadFromBytes(text) == nil && document.Root() != nil {
				return document.Root(), nil
			}
		}
	}
	return nil, failed
}
