package login_test

import (
	"net/http"
	"testing"

	"github.com/crewjam/saml"

	"github.com/iapmesh/iapmesh/internal/dev/idp"
)

// deliverClass makes assertions with the first class of authentication that was asked for.
type deliverClass struct{}

func (deliverClass) MakeAssertion(r *saml.IdpAuthnRequest, session *saml.Session) error {
	after := *session
	if asked := r.Request.RequestedAuthnContext; asked != nil {
		after.AuthnContextClassRef = asked.ClassRefs()[0]
	}
	return saml.DefaultAssertionMaker{}.MakeAssertion(r, &after)
}

// setStepUp says what the provider does when it is asked for a class. Without it, it ignores that.
func (p *samlProvider) setStepUp(s idp.StepUp) {
	p.IDP.EnforceRequestedAuthnContext, p.IDP.AssertionMaker = s == idp.Refuse, saml.DefaultAssertionMaker{}
	if s == idp.Deliver {
		p.IDP.AssertionMaker = deliverClass{}
	}
}

func TestStepUpAtASAMLProvider(t *testing.T) {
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
				mesh.greeted(page)
			} else {
				mesh.refused(page, http.StatusForbidden, "This sign-in does not meet the requirements")
			}
		})
	}
}
