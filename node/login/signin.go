package login

import (
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// begin sends the browser to the sign-in host, which will send it back to t, which belongs to route.
func (v *visit) begin(t target, route *resource.Route, w wish) error {
	if err := v.view.Keyring.Closed(); err != nil {
		return restored(err)
	}
	if len(t.URI) > cookies.MaxAddress {
		return v.tooLong(t, route)
	}
	asked := v.keepAddress(t, route)
	if _, _, err := asked.Target.route(v.view); err != nil {
		return failure{kind: fault.KindOf(err), title: "There is no sign-in at this address",
			text: "No application at this address uses sign-in.", err: err}
	}
	b, err := v.boxes(v.view)
	if err != nil {
		return err
	}
	asked.State, asked.Expires = stateHash(t.Host, v.state()), v.cfg.Now().Add(attemptLife).Unix()
	asked.Other, asked.StepUp = w.other, w.stepUp.String()
	sealed, err := b.sealJSON(sealedRequest, "", asked)
	if err != nil {
		return err
	}
	v.redirect("sign_in", v.signInURL(pathSignIn, url.Values{"request": {sealed}}))
	return nil
}

// signInHere is /.iapmesh/sign_in on a route's host: a link, perhaps of another proxy, that names where to
// return to.
func (v *visit) signInHere() error {
	w, err := v.readWish()
	if err != nil {
		return err
	}
	address := cmp.Or(v.r.URL.Query().Get("rd"), "/")
	t, err := parseReturn(v.host, escapeQuery(address))
	if errors.Is(err, errTooLong) {
		return v.linkTooLong(address)
	}
	var route *resource.Route
	if err == nil {
		route, _, err = t.route(v.view)
	}
	switch {
	case err != nil:
		return failure{kind: fault.Invalid, title: "This link is not valid",
			text: "The return URL does not belong to an application that uses sign-in.", err: err}
	case t.Host == v.host:
		return v.begin(t, route, w)
	case t.Host == v.settings.SignInHost && w.stepUp.IsZero():
		v.redirect("sign_in", t.url(v.port))
	default: // each host sets its own state cookie
		query := w.addTo(url.Values{"rd": {t.URI}})
		v.redirect("sign_in", target{t.Host, pathSignIn + "?" + query.Encode()}.url(v.port))
	}
	return nil
}

// signIn is /.iapmesh/sign_in on the sign-in host.
func (v *visit) signIn() error {
	if err := v.view.Keyring.Closed(); err != nil {
		return restored(err)
	}
	query := v.r.URL.Query()
	if query.Has("rd") && !query.Has("request") {
		return v.signInHere()
	}
	b, err := v.boxes(v.view)
	if err != nil {
		return err
	}
	w, err := v.readWish()
	if err != nil {
		return err
	}
	asked := request{Target: target{v.settings.SignInHost, pathRoutes}, Other: w.other, StepUp: w.stepUp.String()}
	if sealed := query.Get("request"); sealed != "" {
		if err := b.openJSON(sealedRequest, "", sealed, &asked); err != nil {
			return cannotFinish(err, v.portalLink()...)
		}
		if v.cfg.Now().Unix() > asked.Expires {
			return failure{kind: fault.Invalid, title: "This page was open for too long",
				text:  "Nothing was changed. For your security, sign-in pages expire after 10 minutes.",
				err:   fault.New(fault.Invalid, "request: expired"),
				links: []page.Link{{Text: "Start the sign-in again", URL: asked.Target.url(v.port)}}}
		}
	}
	v.aim, asked.Fragment = asked.Target, query.Get(paramFragment) == fragmentSaved
	route, candidates, err := asked.Target.route(v.view)
	if err != nil {
		return failure{kind: fault.NotFound, title: "This application no longer exists",
			text: "It was removed, or no longer requires sign-in.", err: err, links: v.portalLink()}
	}
	choice := query.Get("provider")
	s, err := v.ownSession(asked.Target)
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
			v.redirect("sign_in", asked.Target.url(v.port))
			return nil
		}
		v.metrics.signIns.WithLabelValues(s.Identity.Provider(), "reused").Inc()
		return v.handOver(b, s, asked)
	}
	if asked.Target.path() == pathTogether { // nobody asked for this host: its provider is not worth a question
		v.redirect("sign_in", v.onward(asked.Target))
		return nil
	}
	if route != nil && v.saveFragment(asked.Target, query) {
		return nil
	}
	last := v.account(b)
	choose := asked.Other || v.hasLeft(last)
	if choice == "" && !choose && !asked.stepUp().IsZero() && slices.Contains(candidates, last.Provider) {
		choice = last.Provider
	}
	switch {
	case choice != "" && !slices.Contains(candidates, choice):
		return failure{kind: fault.Invalid, title: "This application does not accept this identity provider"}
	case choice == "" && len(candidates) > 1:
		v.choose(candidates, query)
	case len(candidates) == 0:
		return failure{kind: fault.Unavailable, title: "Sign-in is not ready",
			text: "No identity provider is configured."}
	case choice == "":
		return v.signInAnew(b, candidates[0], asked, choose)
	default:
		return v.signInAnew(b, choice, asked, choose)
	}
	return nil
}

// suffices reports whether the session of the sign-in host may be used for a request. A step-up never uses it,
// so that whoever has stolen an older cookie gains nothing.
func (v *visit) suffices(s *session.Session, asked request) bool {
	return asked.stepUp().IsZero() && (s.Identity.Device == nil || v.takesDevice(asked.Target)) &&
		!v.needsGroups(v.view, s, asked.Target.Host) && !v.mustCheck(s)
}

// wantsNewSignIn reports whether the browser should visit the provider although its session suffices.
func (v *visit) wantsNewSignIn(b *boxes, s *session.Session, t target) bool {
	return v.account(b).refreshRefused(v.view, s.Identity.Provider()) ||
		t.Host == v.host && t.path() == PathCommandLine && v.tooOldForCLI(s, false)
}

// signInAnew sends the browser to a provider, by way of device_url if its device is to be checked.
func (v *visit) signInAnew(b *boxes, provider string, asked request, choose bool) error {
	switch {
	case v.wantsDevice(asked):
		return v.toDevice(b, provider, asked, choose)
	case len(asked.stepUp().Devices) == 0:
		return v.toProvider(b, provider, asked, choose)
	case v.takesDevice(asked.Target):
		return v.deviceFellShort(asked, deviceResult{Problem: noCertificate, Reason: "there is no DeviceAuthority"})
	default:
		return v.deviceFellShort(asked, deviceResult{Problem: notForPrograms, Reason: "the command line may be elsewhere"})
	}
}

// mustCheck reports whether the provider is to be asked again through the browser, which goes unnoticed while
// the provider knows the user. One that does not answer is not asked: the session continues.
func (v *visit) mustCheck(s *session.Session) bool {
	times := v.view.Config.SessionTimesOf(s.Identity.Provider())
	if v.cfg.Now().Sub(s.CheckedAt) < time.Duration(times.Recheck)/2 {
		return false
	}
	spec := v.view.Config.Providers[s.Identity.Provider()]
	if spec == nil {
		return true
	}
	_, err := v.client.Provider(v.r.Context(), spec)
	return err == nil
}

// ownSession is the session that this browser has on the sign-in host, if it counts for the target and may be
// passed on; nil if there is none. An error says that this cannot be told just now.
func (v *visit) ownSession(t target) (*session.Session, error) {
	token := session.ReadCookie(v.r)
	if token == "" {
		return nil, nil
	}
	s, err := v.verify(t, token)
	if waited, waitErr := v.cfg.Verifier.Await(v.r.Context(), v.cfg.Views, err); err != nil && waitErr == nil {
		v.view = waited
		s, err = v.verify(t, token)
	}
	if fault.Is(err, fault.Unavailable) {
		return nil, err
	}
	if err != nil || !v.coversRoutes(v.view, s.MintingNode) || v.endedFor(t, s) {
		return nil, nil
	}
	return s, nil
}

// endedFor reports whether the leader no longer renews a sign-in on the target's host, because a private node
// of that host was revoked. Only a new sign-in helps then. A command line and an MCP client name their host
// later. A sign-in of the last minute is spared, or the browser would go to the provider again and again.
func (v *visit) endedFor(t target, s *session.Session) bool {
	for n := range v.view.RevokedAfter(s.Minted, s.SignedInAt) {
		if n.Private && v.cfg.Now().Sub(s.SignedInAt) > keyring.Skew && (v.view.SpeaksFor(n, t.Host) ||
			t.Host == v.host && (t.path() == PathCommandLine || strings.HasPrefix(t.path(), pathConsent))) {
			return true
		}
	}
	return false
}

func (v *visit) verify(t target, token string) (*session.Session, error) {
	route, _, err := t.route(v.view)
	switch {
	case err != nil:
		return nil, err
	case route == nil:
		return v.identify(token)
	}
	s, err := v.cfg.Verifier.Verify(v.view, route, token)
	if err == nil {
		err = s.On(v.host)
	}
	return s, err
}

// identify says whose session on this host a token is.
func (v *visit) identify(token string) (*session.Session, error) {
	s, err := v.cfg.Verifier.Identify(v.view, token)
	if err == nil {
		err = s.On(v.host)
	}
	return s, err
}

// coversRoutes reports whether a node may handle identity for every route that this node does. What a node
// with a narrower selector signed must not become a session of this node, which counts for more: whoever has
// taken the other would have taken all.
func (l *Login) coversRoutes(view *state.View, minter string) bool {
	if minter == l.cfg.Node {
		return true
	}
	own, other := view.Keyring.Nodes[l.cfg.Node], view.Keyring.Nodes[minter]
	if own == nil || other == nil {
		return false
	}
	return !slices.ContainsFunc(view.Config.Routes,
		func(r *resource.Route) bool { return view.Selects(own, r) && !view.Selects(other, r) })
}

// choose shows the providers that the target takes.
func (v *visit) choose(candidates []string, asked url.Values) {
	m := page.Message{Title: "How do you want to sign in?"}
	for _, name := range candidates {
		query := url.Values{"provider": {name}}
		for _, key := range []string{"request", "account", identity.StepUpParameter, paramFragment} {
			if value := asked.Get(key); value != "" {
				query.Set(key, value)
			}
		}
		m.Links = append(m.Links, page.Link{Text: "Sign in with " + name, URL: v.signInURL(pathSignIn, query)})
	}
	m.Write(v.w, http.StatusOK, "sign_in_choose")
}

// toProvider sends the browser to an identity provider, which lets the user choose an account if choose says
// so.
func (v *visit) toProvider(b *boxes, name string, asked request, choose bool) error {
	spec := v.view.Config.Providers[name]
	if spec == nil {
		return cannotFinish(fault.New(fault.NotFound, "provider %s was removed during the sign-in", name))
	}
	p, err := v.client.Begin(v.r.Context(), v.view, spec)
	if err != nil {
		return v.providerDown(name, err)
	}

	prompt := promptFor(p, asked, choose)
	if v.previousAccount(b, account{}).refreshRefused(v.view, name) {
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
		Redirect: v.signInURL(pathCallback, nil), Began: now.Unix(), Prompt: prompt, Offline: p.Offline,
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
	v.redirect("sign_in", p.AuthURL(a.asked(), b.stateOf(id, asked, now)))
	return nil
}

func (v *visit) providerDown(name string, err error) error {
	v.provider = name
	v.metrics.signIns.WithLabelValues(name, resultUnavailable).Inc()
	return failure{
		kind: fault.Unavailable, code: "provider_unavailable", title: "You cannot sign in at the moment",
		text: "Your identity provider, " + name + ", is not responding. Try again in a few minutes. You can " +
			"keep using applications that you are already signed in to.",
		links: []page.Link{{Text: "Try to sign in again", URL: "https://" + v.host + v.port + pathSignIn +
			"?" + retryQuery(v.r)}}, retry: 10 * time.Second, err: err,
	}
}

// retryQuery keeps what was asked of the sign-in page; a callback's query is used up.
func retryQuery(r *http.Request) string {
	if r.URL.Path != pathSignIn {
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
