package login

import (
	"errors"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/stepup"
)

// A step-up is a new sign-in that requests what a rule requires: fresh MFA, an authentication class or a
// device (docs/decisions/0092). Only the user starts a step-up, with a button or a command. If it does not
// meet the requirement, a page explains why and the old session remains, so there is no redirect loop.
//
// The gate offers a step-up only if the request would then be allowed. The mesh always verifies auth_time,
// because the browser can alter max_age and providers handle it inconsistently. An open connection cannot
// prompt the user, so the age of its authentication does not increase while it is open.

const codeStepUpFailed = "step_up_failed"

// signInOptions holds what a sign-in link requests beyond an ordinary session.
type signInOptions struct {
	other  bool // the user wants to switch accounts
	stepUp identity.StepUp
}

// readOptions parses the sign-in options in the request's URL.
func (v *visit) readOptions() (signInOptions, error) {
	query := v.HTTP.URL.Query()
	stepUp, err := identity.ParseStepUp(query.Get(identity.StepUpParameter))
	if err != nil {
		return signInOptions{}, web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "Go back to the application and open it again.", Err: err, Links: v.PortalLink()}
	}
	return signInOptions{other: query.Get("account") == web.AccountOther, stepUp: stepUp}, nil
}

// addTo adds the options to a sign-in link's query, and returns the query.
func (w signInOptions) addTo(query url.Values) url.Values {
	if w.other {
		query.Set("account", web.AccountOther)
	}
	if !w.stepUp.IsZero() {
		query.Set(identity.StepUpParameter, w.stepUp.String())
	}
	return query
}

// stepUpPage serves stepup.PathPage. Anyone can forge its URL, so the page has no side effects and links only
// to an application on this host.
func (v *visit) stepUpPage() error {
	query := v.HTTP.URL.Query()
	t, err := web.ParseTarget(v.Host, web.EscapeQuery(query.Get("rd")))
	if errors.Is(err, web.ErrTooLong) {
		return v.linkTooLong(query.Get("rd"))
	}
	if err == nil {
		_, _, err = t.Route(v.View)
	}

	var options []identity.StepUp
	for _, text := range query[identity.StepUpParameter] {
		if option, _ := identity.ParseStepUp(text); !option.IsZero() && len(options) < identity.MaxChoices {
			options = append(options, option)
		}
	}
	if err != nil || len(options) == 0 {
		return web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "Go back to the application and open it again.", Err: err, Links: v.PortalLink()}
	}

	m := page.Message{Links: v.PortalLink()}
	stepup.Offer(&m, "This application", options, func(option identity.StepUp) string { return v.StepUpURL(t, option) })
	m.Write(v.Writer, http.StatusForbidden, "denied")
	return nil
}

// promptFor returns the prompt to send to a provider for a sign-in request.
func promptFor(p *idpclient.Provider, asked request, choose bool) string {
	if asked.stepUp().Fresh {
		return idpclient.PromptReauthenticate
	}
	return p.Prompt(choose)
}

// shortfall describes the requirement that a step-up failed to meet.
type shortfall struct {
	text string // shown to the user, after the provider's name
	err  error  // for the audit log
}

// noFactor returns the shortfall for a provider that did not confirm MFA.
func noFactor(why error) *shortfall {
	return &shortfall{"did not confirm that you completed MFA. You may need to set up MFA in your account " +
		"there first.", fault.New(fault.Denied, "step-up: asked for a second factor: %w", why)}
}

// noClass returns the shortfall for a provider that did not deliver the requested authentication class. With
// some providers, a class is also the way to request MFA.
func noClass(stepUp identity.StepUp, why error) *shortfall {
	if stepUp.MFA && len(stepUp.ACR) == 0 {
		return noFactor(why)
	}
	return &shortfall{"did not confirm that you used the sign-in method that this application requires, such " +
		"as a passkey. You may need to set that up in your account there first.",
		fault.New(fault.Denied, "step-up: asked for acr %q: %w", stepUp.ACR, why)}
}

// checkStepUp compares the provider's signed claims with the requested step-up, and returns nil if nothing is
// missing. The browser can alter the request to the provider, so the request itself proves nothing.
func checkStepUp(a attempt, found idpclient.Proof, who identity.Identity, now time.Time) *shortfall {
	want, at := a.Request.stepUp(), found.AuthTime
	has := func(class string) bool { return slices.Contains(who.ACR, class) }
	switch {
	case want.Fresh && at.IsZero():
		return &shortfall{"did not confirm when you authenticated (auth_time), which this application requires. " +
			"An administrator must change the provider or the rule.",
			fault.New(fault.Denied, "step-up: asked for a new authentication; its auth_time is none")}
	case want.Fresh && (at.Before(time.Unix(a.Began, 0).Add(-keyring.Skew)) || at.After(now.Add(keyring.Skew))):
		return &shortfall{"did not confirm that you have just signed in. Sign out there, then try again.",
			fault.New(fault.Denied, "step-up: asked for a new authentication; its auth_time is %s",
				phrase.Time(at))}
	case want.MFA && !who.HasMFA() && len(who.ACR) > 0:
		return noFactor(fault.New(fault.Denied, "its amr is %.200q, and its acr %.200q is not in mfa_acr",
			who.AMR, who.ACR))
	case want.MFA && !who.HasMFA():
		return noFactor(fault.New(fault.Denied, "its amr is %.200q", who.AMR))
	case len(want.ACR) > 0 && !slices.ContainsFunc(want.ACR, has):
		return noClass(want, fault.New(fault.Denied, "the provider has signed %q", who.ACR))
	}
	return nil
}

// stepUpFailed returns the failure for a step-up that did not meet its requirement.
func (v *visit) stepUpFailed(asked request, title, text string, err error) error {
	var links []page.Link
	if asked.Target.Host != "" {
		links = append(links, page.Link{Text: "Try again", URL: v.StepUpURL(asked.Target, asked.stepUp())})
	}
	return web.Failure{Kind: fault.Denied, Code: codeStepUpFailed, Title: title, Err: err,
		Text: text + " You are still signed in as before.", Links: append(links, v.PortalLink()...)}
}

// providerStepUpFailed returns the failure for a step-up requirement that the provider did not meet.
func (v *visit) providerStepUpFailed(a attempt, missing *shortfall) error {
	return v.stepUpFailed(a.Request, "This sign-in does not meet the "+
		"requirements", a.Provider+" "+missing.text, missing.err)
}
