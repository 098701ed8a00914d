package login

import (
	"errors"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/internal/stepup"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
)

// A step-up is a new sign-in that asks for what a rule demands: a fresh factor, a class of authentication or
// a device (docs/decisions/0092). Only a person begins one, by a button or a command. If it does not bring
// what it has asked for, a page says why, and the old session stays. So nobody is sent round in circles.
//
// The gate offers a step-up only if the request would then be allowed. The mesh always verifies auth_time,
// because the browser can alter max_age and providers handle it inconsistently. Open connections cannot
// prompt, so they keep their authentication age.

const codeStepUpFailed = "step_up_failed"

// wish is what a link to sign in asks for, beyond any session.
type wish struct {
	other  bool // another account than the one that the user has
	stepUp identity.StepUp
}

// readWish parses the wish in the request's URL.
func (v *visit) readWish() (wish, error) {
	query := v.HTTP.URL.Query()
	way, err := identity.ParseStepUp(query.Get(identity.StepUpParameter))
	if err != nil {
		return wish{}, web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "Go back to the application and open it again.", Err: err, Links: v.PortalLink()}
	}
	return wish{other: query.Get("account") == web.AccountOther, stepUp: way}, nil
}

// addTo writes the wish into the query of a link, and returns that.
func (w wish) addTo(query url.Values) url.Values {
	if w.other {
		query.Set("account", web.AccountOther)
	}
	if !w.stepUp.IsZero() {
		query.Set(identity.StepUpParameter, w.stepUp.String())
	}
	return query
}

// stepUpPage serves stepup.PathPage. Anybody can write its address: it does nothing, and leads nowhere but to
// an application of this host.
func (v *visit) stepUpPage() error {
	query := v.HTTP.URL.Query()
	t, err := web.ParseTarget(v.Host, web.EscapeQuery(query.Get("rd")))
	if errors.Is(err, web.ErrTooLong) {
		return v.linkTooLong(query.Get("rd"))
	}
	if err == nil {
		_, _, err = t.Route(v.View)
	}
	var ways []identity.StepUp
	for _, text := range query[identity.StepUpParameter] {
		if way, _ := identity.ParseStepUp(text); !way.IsZero() && len(ways) < identity.MaxChoices {
			ways = append(ways, way)
		}
	}
	if err != nil || len(ways) == 0 {
		return web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "Go back to the application and open it again.", Err: err, Links: v.PortalLink()}
	}
	m := page.Message{Links: v.PortalLink()}
	stepup.Offer(&m, "This application", ways, func(way identity.StepUp) string { return v.StepUpURL(t, way) })
	m.Write(v.Writer, http.StatusForbidden, "denied")
	return nil
}

// promptFor is the prompt with which a provider is asked for a request.
func promptFor(p *idpclient.Provider, asked request, choose bool) string {
	if asked.stepUp().Fresh {
		return idpclient.PromptReauthenticate
	}
	return p.Prompt(choose)
}

// shortfall is what a step-up has not brought.
type shortfall struct {
	text string // for the user; it follows the name of the provider
	err  error  // for the record
}

// noFactor is for a provider that has not signed a second factor.
func noFactor(why error) *shortfall {
	return &shortfall{"did not confirm that you completed MFA. You may need to set up MFA in your account " +
		"there first.", fault.New(fault.Denied, "step-up: asked for a second factor: %w", why)}
}

// noClass is for a provider that has not delivered a class. Some are asked for a second factor by one.
func noClass(way identity.StepUp, why error) *shortfall {
	if way.MFA && len(way.ACR) == 0 {
		return noFactor(why)
	}
	return &shortfall{"did not confirm that you used the sign-in method that this application requires, such " +
		"as a passkey. You may need to set that up in your account there first.",
		fault.New(fault.Denied, "step-up: asked for acr %q: %w", way.ACR, why)}
}

// checkStepUp compares what the provider has signed with what it was asked for; nil if nothing is missing.
// The browser can change the request, so the request proves nothing.
func checkStepUp(a attempt, found idpclient.Proof, who identity.Identity, now time.Time) *shortfall {
	way, at := a.Request.stepUp(), found.AuthTime
	has := func(class string) bool { return slices.Contains(who.ACR, class) }
	switch {
	case way.Fresh && at.IsZero():
		return &shortfall{"did not confirm when you authenticated (auth_time), which this application requires. " +
			"An administrator must change the provider or the rule.",
			fault.New(fault.Denied, "step-up: asked for a new authentication; its auth_time is none")}
	case way.Fresh && (at.Before(time.Unix(a.Began, 0).Add(-keyring.Skew)) || at.After(now.Add(keyring.Skew))):
		return &shortfall{"did not confirm that you have just signed in. Sign out there, then try again.",
			fault.New(fault.Denied, "step-up: asked for a new authentication; its auth_time is %s",
				at.UTC().Format(time.RFC3339))}
	case way.MFA && !who.HasMFA() && len(who.ACR) > 0:
		return noFactor(fault.New(fault.Denied, "its amr is %.200q, and its acr %.200q is not in mfa_acr",
			who.AMR, who.ACR))
	case way.MFA && !who.HasMFA():
		return noFactor(fault.New(fault.Denied, "its amr is %.200q", who.AMR))
	case len(way.ACR) > 0 && !slices.ContainsFunc(way.ACR, has):
		return noClass(way, fault.New(fault.Denied, "the provider has signed %q", who.ACR))
	}
	return nil
}

// stepUpFailed explains a step-up that has not brought what it has asked for.
func (v *visit) stepUpFailed(asked request, title, text string, err error) error {
	var links []page.Link
	if asked.Target.Host != "" {
		links = append(links, page.Link{Text: "Try again", URL: v.StepUpURL(asked.target(), asked.stepUp())})
	}
	return web.Failure{Kind: fault.Denied, Code: codeStepUpFailed, Title: title, Err: err,
		Text: text + " You are still signed in as before.", Links: append(links, v.PortalLink()...)}
}

// providerFellShort is stepUpFailed for the provider's part.
func (v *visit) providerFellShort(a attempt, missing *shortfall) error {
	return v.stepUpFailed(a.Request, "This sign-in does not meet the "+
		"requirements", a.Provider+" "+missing.text, missing.err)
}
