package saml_test

import (
	"bytes"
	"compress/flate"
	"encoding/base64"
	"errors"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/beevik/etree"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

func TestAuthnRequestAsksForExactContextClasses(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	for _, classes := range [][]string{nil, {"phr", "https://refeds.org/profile/mfa"}} {
		address, _, err := f.mesh.SignIn(f.provider, saml.Request{ID: requestID, Classes: strings.Join(classes, " ")})
		if err != nil {
			t.Fatal(err)
		}

		at, _ := url.Parse(address)
		deflated, _ := base64.StdEncoding.DecodeString(at.Query().Get("SAMLRequest"))
		request := etree.NewDocument()
		if _, err := request.ReadFrom(flate.NewReader(bytes.NewReader(deflated))); err != nil {
			t.Fatal(err)
		}

		var asked []string
		for _, e := range request.FindElements("//RequestedAuthnContext[@Comparison='exact']/AuthnContextClassRef") {
			asked = append(asked, e.Text())
		}
		if !slices.Equal(asked, classes) {
			t.Errorf("requested authentication context classes = %q, want %q", asked, classes)
		}
	}
}

func (f *forger) readElement(response *etree.Element) (*saml.Answer, error) {
	text, err := etree.NewDocumentWithRoot(response).WriteToBytes()
	if err != nil {
		f.t.Fatal(err)
	}
	return f.mesh.Read(f.provider, base64.StdEncoding.EncodeToString(text), requestID)
}

func TestACRComesOnlyFromSignedContextClass(t *testing.T) {
	t.Parallel()
	f := newForger(t)
	f.attributes = attribute("acr", "phr")
	answer, err := f.readElement(f.signedAssertion())
	if err != nil {
		t.Fatal(err)
	}

	const want = `"acr":"urn:oasis:names:tc:SAML:2.0:ac:classes:PasswordProtectedTransport"`
	if claims, err := answer.Claims(&resource.SAML{}); !strings.Contains(string(claims), want) {
		t.Errorf("Claims = %s, error %v; want %s", claims, err, want)
	}

	changed := f.signedAssertion()
	changed.FindElement("//AuthnContextClassRef").SetText("phr")
	if _, err := f.readElement(changed); err == nil {
		t.Error("Read accepted a context class that was changed after signing, want an error")
	}
}

func TestNoAuthnContextStatusReturnsErrNoSuchClass(t *testing.T) {
	t.Parallel()
	const status = "urn:oasis:names:tc:SAML:2.0:status:"
	f := newForger(t)
	for detail, want := range map[string]bool{"NoAuthnContext": true, "AuthnFailed": false} {
		response := f.response()
		response.RemoveChild(assertionOf(response))
		code := response.FindElement("//StatusCode")
		code.CreateAttr("Value", status+"Responder")
		code.CreateElement("samlp:StatusCode").CreateAttr("Value", status+detail)
		if _, err := f.readElement(response); err == nil || errors.Is(err, saml.ErrNoSuchClass) != want {
			t.Errorf("status %s: got error %v, want an error, and ErrNoSuchClass: %v", detail, err, want)
		}
	}
}
