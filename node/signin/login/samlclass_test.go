package login_test

import (
	"net/http"
	"testing"

	"github.com/crewjam/saml"

	"github.com/iapmesh/iapmesh/dev/idp"
)

// deliverClass issues assertions with the first authentication context class that the request lists.
type deliverClass struct{}

func (deliverClass) MakeAssertion(r *saml.IdpAuthnRequest, session *saml.Session) error {
	after := *session
	if asked := r.Request.RequestedAuthnContext; asked != nil {
		after.AuthnContextClassRef = asked.ClassRefs()[0]
	}
	return saml.DefaultAssertionMaker{}.MakeAssertion(r, &after)
}

// setStepUp sets how the provider handles a requested authentication context class. By default, it ignores
// the request.
func (p *samlProvider) setStepUp(s idp.StepUp) {
	p.IDP.EnforceRequestedAuthnContext, p.IDP.AssertionMaker = s == idp.Refuse, saml.DefaultAssertionMaker{}
	if s == idp.Deliver {
		p.IDP.AssertionMaker = deliverClass{}
	}
}

func TestSAMLStepUpRequiresRequestedAuthnContext(t *testing.T) {
	t.Parallel()
	for name, policy := range map[string]idp.StepUp{
		"it delivers": idp.Deliver, "it ignores": idp.Ignore, "it refuses": idp.Refuse,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			p, u := mesh.samlProvider(""), mesh.user()
			p.setStepUp(policy)

			link := mesh.url("eu", "billing.shop", "/.iapmesh/sign_in?rd=/&step_up=acr=https://refeds.org/profile/mfa")
			page := u.form(p.answer(u, link), nil)
			if policy == idp.Deliver {
				mesh.expectSignedIn(page)
			} else {
				mesh.expectPage(page, http.StatusForbidden, "This sign-in does not meet the requirements")
			}
		})
	}
}
