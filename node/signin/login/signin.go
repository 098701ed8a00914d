package login

import (
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// begin redirects the browser to the sign-in host, which will send it back to t, a target of route.
func (v *visit) begin(t web.Target, route *resource.Route, w signInOptions) error {
	if err := v.View.Keyring.Closed(); err != nil {
		return web.Restored(err)
	}
	if len(t.URI) > cookies.MaxAddress {
		return v.tooLong(t, route)
	}

	asked := v.keepAddress(t, route)
	if _, _, err := asked.Target.Route(v.View); err != nil {
		return web.Failure{Kind: fault.KindOf(err), Title: "There is no sign-in at this address",
			Text: "No application at this address uses sign-in.", Err: err}
	}

	b, err := v.boxes(v.View)
	if err != nil {
		return err
	}

	asked.State, asked.Expires = stateHash(t.Host, v.state()), v.cfg.Now().Add(attemptLife).Unix()
	asked.Other, asked.StepUp = w.other, w.stepUp.String()
	sealed, err := b.sealJSON(sealedRequest, "", asked)
	if err != nil {
		return err
	}
	v.Redirect("sign_in", v.SignInURL(web.PathSignIn, url.Values{"request": {sealed}}))
	return nil
}

// signInHere serves /.iapmesh/sign_in on a route's host. The rd parameter specifies the return URL. The link
// may come from another proxy.
func (v *visit) signInHere() error {
	w, err := v.readOptions()
	if err != nil {
		return err
	}

	address := cmp.Or(v.HTTP.URL.Query().Get("rd"), "/")
	t, err := web.ParseReturn(v.Host, web.EscapeQuery(address))
	if errors.Is(err, web.ErrTooLong) {
		return v.linkTooLong(address)
	}

	var route *resource.Route
	if err == nil {
		route, _, err = t.Route(v.View)
	}
	switch {
	case err != nil:
		return web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "The return URL does not belong to an application that uses sign-in.", Err: err}
	case t.Host == v.Host:
		return v.begin(t, route, w)
	case t.Host == v.Settings.SignInHost && w.stepUp.IsZero():
		v.Redirect("sign_in", t.URL(v.Port))
	default: // each host sets its own state cookie
		query := w.addTo(url.Values{"rd": {t.URI}})
		v.Redirect("sign_in", web.Target{Host: t.Host, URI: web.PathSignIn + "?" + query.Encode()}.URL(v.Port))
	}
	return nil
}

// signIn serves /.iapmesh/sign_in on the sign-in host. It reuses the browser's session if possible, and
// otherwise sends the browser to a provider.
func (v *visit) signIn() error {
	if err := v.View.Keyring.Closed(); err != nil {
		return web.Restored(err)
	}

	query := v.HTTP.URL.Query()
	if query.Has("rd") && !query.Has("request") {
		return v.signInHere()
	}

	b, err := v.boxes(v.View)
	if err != nil {
		return err
	}
	w, err := v.readOptions()
	if err != nil {
		return err
	}

	asked := request{Target: web.Target{Host: v.Settings.SignInHost, URI: web.PathRoutes},
		Other: w.other, StepUp: w.stepUp.String()}
	if sealed := query.Get("request"); sealed != "" {
		if err := b.openJSON(sealedRequest, "", sealed, &asked); err != nil {
			return cannotFinish(err, v.PortalLink()...)
		}
		if v.cfg.Now().Unix() > asked.Expires {
			return web.Failure{Kind: fault.Invalid, Title: "This page was open for too long",
				Text:  "Nothing was changed. For your security, sign-in pages expire after 10 minutes.",
				Err:   fault.New(fault.Invalid, "request: expired"),
				Links: []page.Link{{Text: "Start the sign-in again", URL: asked.Target.URL(v.Port)}}}
		}
	}

	v.Aim, asked.Fragment = asked.Target, query.Get(paramFragment) == fragmentSaved
	route, candidates, err := asked.Target.Route(v.View)
	if err != nil {
		return web.Failure{Kind: fault.NotFound, Title: "This application no longer exists",
			Text: "It was removed, or no longer requires sign-in.", Err: err, Links: v.PortalLink()}
	}

	choice := query.Get("provider")
	s, err := v.OwnSession(asked.Target)
	if err != nil {
		return err
	}
	if s != nil && !asked.Other && slices.Contains(candidates, s.Identity.Provider()) &&
		(choice == "" || choice == s.Identity.Provider()) {
		choice = s.Identity.Provider()
	} else {
		s = nil
	}

	if s != nil && v.suffices(s, asked) && !v.wantsNewSignIn(b, s, asked.Target) {
		if route == nil {
			v.Redirect("sign_in", asked.Target.URL(v.Port))
			return nil
		}
		v.metrics.signIns.WithLabelValues(s.Identity.Provider(), "reused").Inc()
		return v.handOver(b, s, asked)
	}

	if asked.Target.Path() == web.PathTogether {
		// The user did not ask for this host, so skip it rather than prompt for a sign-in with its provider.
		v.Redirect("sign_in", v.nextURL(asked.Target))
		return nil
	}
	if route != nil && v.saveFragment(asked.Target, query) {
		return nil
	}

	last := v.account(b)
	choose := asked.Other || v.anySessionEnded(last)
	if choice == "" && !choose && !asked.stepUp().IsZero() && slices.Contains(candidates, last.Provider) {
		choice = last.Provider
	}

	switch {
	case choice != "" && !slices.Contains(candidates, choice):
		return web.Failure{Kind: fault.Invalid, Title: "This application does not accept this identity provider"}
	case choice == "" && len(candidates) > 1:
		v.choose(candidates, query)
	case len(candidates) == 0:
		return web.Failure{Kind: fault.Unavailable, Title: "Sign-in is not ready",
			Text: "No identity provider is configured."}
	case choice == "":
		return v.newSignIn(b, candidates[0], asked, choose)
	default:
		return v.newSignIn(b, choice, asked, choose)
	}
	return nil
}

// suffices reports whether the sign-in host's session can be reused for a request. A step-up never reuses it,
// so that an attacker who has stolen an older cookie gains nothing.
func (v *visit) suffices(s *session.Session, asked request) bool {
	return asked.stepUp().IsZero() && (s.Identity.Device == nil || v.allowsDevice(asked.Target)) &&
		!v.NeedsGroups(v.View, s, asked.Target.Host) && !v.MustCheck(s)
}

// wantsNewSignIn reports whether the browser should sign in at the provider again even though its session is
// reusable.
func (v *visit) wantsNewSignIn(b *boxes, s *session.Session, t web.Target) bool {
	return v.account(b).refreshRefused(v.View, s.Identity.Provider()) ||
		t.Host == v.Host && t.Path() == PathCommandLine && v.tooOldForCLI(s, false)
}

// newSignIn sends the browser to a provider, via device_url if its device must be checked.
func (v *visit) newSignIn(b *boxes, provider string, asked request, choose bool) error {
	switch {
	case v.wantsDevice(asked):
		return v.toDevice(b, provider, asked, choose)
	case len(asked.stepUp().Devices) == 0:
		return v.toProvider(b, provider, asked, choose)
	case v.allowsDevice(asked.Target):
		return v.deviceFailure(asked, deviceResult{Problem: noCertificate, Reason: "there is no DeviceAuthority"})
	default:
		return v.deviceFailure(asked,
			deviceResult{Problem: notForPrograms, Reason: "the command line may be elsewhere"})
	}
}

// choose shows a page that lets the user pick one of the providers that the target accepts.
func (v *visit) choose(candidates []string, asked url.Values) {
	m := page.Message{Title: "How do you want to sign in?"}
	for _, name := range candidates {
		query := url.Values{"provider": {name}}
		for _, key := range []string{"request", "account", identity.StepUpParameter, paramFragment} {
			if value := asked.Get(key); value != "" {
				query.Set(key, value)
			}
		}
		m.Links = append(m.Links, page.Link{Text: "Sign in with " + name, URL: v.SignInURL(web.PathSignIn, query)})
	}
	m.Write(v.Writer, http.StatusOK, "sign_in_choose")
}

// toProvider sends the browser to an identity provider. If choose is set, the provider shows its account
// picker.
func (v *visit) toProvider(b *boxes, name string, asked request, choose bool) error {
	spec := v.View.Config.Providers[name]
	if spec == nil {
		return cannotFinish(fault.New(fault.NotFound, "provider %s was removed during the sign-in", name))
	}
	p, err := v.client.Begin(v.HTTP.Context(), v.View, spec)
	if err != nil {
		return v.providerDown(name, err)
	}

	prompt := promptFor(p, asked, choose)
	if v.previousAccount(b, account{}).refreshRefused(v.View, name) {
		prompt = idpclient.PromptReauthenticate
	}
	return v.askProvider(b, p, asked, prompt)
}

func (v *visit) askProvider(b *boxes, p *idpclient.Provider, asked request, prompt string) error {
	now := v.cfg.Now()
	id := newAttemptID(now)
	a := attempt{
		Request: asked, Provider: p.Name, Digest: p.Digest, Verifier: oauth2.GenerateVerifier(),
		Nonce:    newAttemptID(now),
		Redirect: v.SignInURL(pathCallback, nil), Began: now.Unix(), Prompt: prompt, Offline: p.Offline,
	}

	sent := http.SameSiteLaxMode
	if p.SAML != nil {
		sent = http.SameSiteNoneMode
		a.Old = v.previousAccount(b, account{})
		a.Old.IDToken = ""
		v.renewBrowserCookie()
	}
	if err := v.writeAttempt(b, id, a, sent); err != nil {
		return err
	}

	if p.SAML != nil {
		return v.askSAML(p, id, a)
	}

	question := a.asked()
	question.LoginHint = v.loginHint(b, p.Name, asked)
	v.Redirect("sign_in", p.AuthURL(question, b.stateOf(id, asked, now)))
	return nil
}

func (v *visit) providerDown(name string, err error) error {
	v.Provider = name
	v.metrics.signIns.WithLabelValues(name, resultUnavailable).Inc()
	return web.Failure{
		Kind: fault.Unavailable, Code: "provider_unavailable", Title: "You cannot sign in at the moment",
		Text: "Your identity provider, " + name + ", is not responding. Try again in a few minutes. You can " +
			"keep using applications that you are already signed in to.",
		Links: []page.Link{{Text: "Try to sign in again", URL: "https://" + v.Host + v.Port + web.PathSignIn +
			"?" + retryQuery(v.HTTP)}}, RetryAfter: 10 * time.Second, Err: err,
	}
}

// retryQuery returns the query for retrying a request to the sign-in page. It returns "" for other requests,
// because a callback's query cannot be reused.
func retryQuery(r *http.Request) string {
	if r.URL.Path != web.PathSignIn {
		return ""
	}
	query := url.Values{}
	for _, name := range []string{"request", "provider", "account", identity.StepUpParameter} {
		if value := r.URL.Query().Get(name); value != "" {
			query.Set(name, value)
		}
	}
	return query.Encode()
}
