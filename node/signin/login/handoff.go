package login

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	maxSeen   = 1 << 16 // capacity of the replay cache, in tickets
	seenFor   = time.Minute + 2*keyring.Skew
	maxTicket = 32 << 10
)

// ticket is the body of a hand-off token. It describes a sign-in and the browser that may redeem it.
type ticket struct {
	ID         string   `json:"id"`
	State      string   `json:"state"`             // stateHash of the target host's state cookie
	Browser    string   `json:"browser,omitempty"` // stateHash of the binding cookie; see bindTicket
	Subject    string   `json:"sub"`
	Email      string   `json:"email,omitempty"`
	Unverified string   `json:"unverified_email,omitempty"`
	Name       string   `json:"name,omitempty"`
	Groups     []string `json:"groups,omitzero"` // empty if the user has none; omitted if unknown
	Among      string   `json:"groups_among,omitempty"`
	AuthTime   int64    `json:"auth_time,omitempty"`
	AMR        []string `json:"amr,omitempty"`
	Session    string   `json:"sid"`
	Revision   string   `json:"rev"`
	SignedIn   int64    `json:"signed_in"`
	Checked    int64    `json:"checked"`
	Renewal    string   `json:"renewal,omitempty"` // the secret of the renewal cookie

	Claims map[string]string `json:"claims,omitempty"`
	ACR    []string          `json:"acr,omitempty"`
	Device *identity.Device  `json:"device,omitempty"`

	GroupsCause string `json:"groups_cause,omitempty"`

	Binding offline.Binding `json:"bind,omitzero"`
}

func (t ticket) grant() (session.Grant, error) {
	minted, err := revision.Parse(t.Revision)
	if err != nil || minted.IsZero() || t.Session == "" || t.ID == "" {
		return session.Grant{}, fault.New(fault.Unauthenticated, "ticket: its session is missing")
	}
	g := session.Grant{
		Identity: identity.Identity{
			Subject: t.Subject, Email: t.Email, Name: t.Name, Groups: t.Groups, AMR: t.AMR,
			GroupsUnknown: t.Groups == nil, GroupsAmong: t.Among, UnverifiedEmail: t.Unverified, Claims: t.Claims,
			ACR: t.ACR, Device: t.Device, GroupsCause: t.GroupsCause,
		},
		ID: t.Session, Minted: minted, SignedInAt: time.Unix(t.SignedIn, 0), CheckedAt: time.Unix(t.Checked, 0),
		Binding: t.Binding,
	}
	if t.AuthTime != 0 {
		g.Identity.AuthTime = time.Unix(t.AuthTime, 0)
	}
	return g, nil
}

// handOver redirects the browser back to the target's host with a ticket. The ticket is signed, so that this
// node is accountable for it, and encrypted, because URLs end up in browser histories and logs.
func (v *visit) handOver(b *boxes, s *session.Session, asked request) error {
	body := ticket{
		ID: rand.Text(), State: asked.State, Subject: s.Identity.Subject, Email: s.Identity.Email,
		Name: s.Identity.Name, Unverified: s.Identity.UnverifiedEmail, Claims: s.Identity.Claims,
		Groups: s.Identity.Groups, Among: s.Identity.GroupsAmong, AMR: s.Identity.AMR, Session: s.ID,
		Revision: s.Minted.Exact(), SignedIn: s.SignedInAt.Unix(), Checked: s.CheckedAt.Unix(),
		ACR: s.Identity.ACR, Device: s.Identity.Device, GroupsCause: s.Identity.GroupsCause,
	}
	body.Renewal, body.Binding = v.renewalFor(s, asked.Target.Host)
	if body.Groups == nil && !s.Identity.GroupsUnknown {
		body.Groups = []string{}
	}
	if t := s.Identity.AuthTime; !t.IsZero() {
		body.AuthTime = t.Unix()
	}

	next, cookie := v.bindTicket(&body, asked.Target.Host)
	signed, err := v.cfg.Minter.Sign(v.View, session.Handoff(asked.Target.Host), body)
	if err != nil {
		return err
	}
	packed, err := pack(signed)
	if err != nil {
		return err
	}

	// A newline is a safe separator, because the return URL cannot contain one.
	sealed := b.seal(sealedTicket, asked.Target.Host, append([]byte(asked.Target.URI+"\n"), packed...))
	query := url.Values{"ticket": {sealed}}
	if next != asked.Target.Host {
		value, err := b.sealJSON(sealedBinding, next, cookie)
		if err != nil {
			return err
		}
		query.Set("binding", value)
	}

	v.redirectBack(asked, handoffAt(next, query).URL(v.Port))
	return nil
}

func handoffAt(host string, query url.Values) web.Target {
	return web.Target{Host: host, URI: pathHandoff + "?" + query.Encode()}
}

// redeem serves /.iapmesh/handoff on a route's host. It exchanges a ticket for a session on this host.
func (v *visit) redeem() error {
	t, token, err := v.openTicket(v.Host, v.HTTP.URL.Query().Get("ticket"))
	v.Aim = t
	switch {
	case fault.Is(err, fault.Unavailable):
		return err
	case err != nil:
		v.metrics.handoffs.WithLabelValues("refused").Inc()
		return cannotFinish(err)
	}

	if err := v.redeemToken(t, token); err != nil {
		v.metrics.handoffs.WithLabelValues("refused").Inc()
		switch {
		case v.signedInFor(t): // another tab was faster, or the user went back
			v.Redirect("sign_in", v.nextURL(t))
		case fault.Is(err, fault.Unauthenticated):
			return cannotFinish(err)
		default:
			return err
		}
		return nil
	}

	v.metrics.handoffs.WithLabelValues("ok").Inc()
	v.Redirect("sign_in", v.nextURL(t))
	return nil
}

// openTicket decrypts a ticket issued for host, and returns its target and its unverified token.
func (v *visit) openTicket(host, sealed string) (web.Target, string, error) {
	bad := fault.New(fault.Unauthenticated, "ticket: cannot be decoded")
	if sealed == "" || len(sealed) > maxTicket {
		return web.Target{}, "", bad
	}

	b, err := v.boxes(v.View)
	if err != nil {
		return web.Target{}, "", err
	}
	plain, err := b.open(sealedTicket, host, sealed)
	if err != nil {
		return web.Target{}, "", err
	}

	uri, packed, ok := bytes.Cut(plain, []byte("\n"))
	if !ok {
		return web.Target{}, "", bad
	}
	t, err := web.ParseTarget(host, string(uri))
	if err != nil {
		return web.Target{}, "", err
	}

	token, err := unpack(packed)
	return t, token, err
}

// redeemToken verifies the ticket's token, that this is the right browser, and that the ticket is unused. It
// then mints and records a session. No cookie is set until every check has passed.
func (v *visit) redeemToken(t web.Target, token string) error {
	var body ticket
	route, err := v.verifyTicket(t, token, &body)
	if waited, waitErr := v.Verifier.Await(v.HTTP.Context(), v.Views, err); err != nil && waitErr == nil {
		v.View = waited
		route, err = v.verifyTicket(t, token, &body)
	}
	if err != nil {
		return err
	}

	grant, err := body.grant()
	grant.Host = v.Host
	switch {
	case err != nil:
		return err
	case !slices.Contains(route.IdentityProviders, grant.Identity.Provider()):
		return fault.New(fault.Unauthenticated, "ticket: it is from provider %s, which route %s does not accept",
			grant.Identity.Provider(), route.Name)
	case !v.CoversRoutes(v.View, minterOf(v.View, token)):
		return fault.New(fault.Unauthenticated,
			"ticket: the node that made it serves fewer routes than this one: the nodes that serve %s must serve "+
				"all routes where users sign in", v.Settings.SignInHost)
	}

	// The replay cache makes a ticket single-use on this node, even if the first use came from another browser.
	// Consuming the cookies makes it single-use in this browser. Another node would accept the ticket again
	// within its one-minute lifetime, but only with a copy of those cookies, and an attacker who can copy them
	// has the session anyway.
	if err := v.seen.Add(body.ID, v.cfg.Now(), seenFor); err != nil {
		return err
	}
	if !sameState(body.State, v.Host, cookieValue(v.HTTP, stateCookie)) || !v.bound(&body) {
		return fault.New(fault.Unauthenticated, "ticket: it is for another browser, or was used already")
	}

	// The sign-in host skips the recheck while the provider is unreachable, so the session may be overdue for
	// one.
	times := v.View.Config.SessionTimesOf(grant.Identity.Provider())
	grant.Unchecked = v.cfg.Now().Sub(grant.CheckedAt) >= time.Duration(times.Recheck)
	minted, s, err := v.mint(v.View, grant)
	if err != nil {
		return err
	}

	// Verify the new token here, because a token that the route rejects would cause a redirect loop.
	if _, err := v.cfg.Verifier.Verify(v.View, route, minted); err != nil {
		return fault.New(fault.Unavailable, "the new session is not valid for route %s: %w", route.Name, err)
	}
	if v.NeedsGroups(v.View, s, v.Host) {
		return fault.New(fault.Unavailable, "the new session's groups were read for other policies")
	}

	if err := v.recordSignIn(s, t, s.Identity.Provider(), "host"); err != nil {
		return err
	}

	v.clearCookie(stateCookie)
	v.unbind(&body)
	v.claimCache(s.Identity.Subject)
	session.WriteCookie(v.Writer, minted, s.CookieLife(v.cfg.Now()))
	if body.Renewal != "" {
		session.WriteRenewal(v.Writer, s.ID, body.Renewal,
			s.SignedInAt.Add(time.Duration(v.Settings.Session.Max)).Sub(v.cfg.Now()))
	}
	if len(route.FrameOrigins) > 0 {
		session.ForFrames(v.Writer.Header())
	}
	return nil
}

func (v *visit) verifyTicket(t web.Target, token string, body *ticket) (*resource.Route, error) {
	route, _, err := t.Route(v.View)
	if err != nil {
		return nil, err
	}
	if route == nil { // the sign-in host itself never needs a ticket
		return nil, fault.New(fault.Unauthenticated, "ticket: it is not for an application")
	}
	return route, v.cfg.Verifier.VerifyAs(v.View, route, session.Handoff(v.Host), token, body)
}

// signedInFor reports whether the browser has a session that the target's route would accept.
func (v *visit) signedInFor(t web.Target) bool {
	route, providers, err := t.Route(v.View)
	token := session.ReadCookie(v.HTTP)
	if err != nil || route == nil || token == "" {
		return false
	}
	s, err := v.cfg.Verifier.Verify(v.View, route, token)
	return err == nil && s.On(v.Host) == nil && slices.Contains(providers, s.Identity.Provider()) &&
		!v.NeedsGroups(v.View, s, v.Host)
}

// minterOf returns the node that signed an already verified token, or "" if the node is unknown.
func minterOf(view *state.View, token string) string {
	head, _, _ := strings.Cut(token, ".")
	raw, err := base64.RawURLEncoding.DecodeString(head)
	if err != nil {
		return ""
	}
	var header struct {
		KID string `json:"kid"`
	}
	if json.Unmarshal(raw, &header) != nil {
		return ""
	}
	if key := view.Keyring.SigningKeys[header.KID]; key != nil {
		return key.Node
	}
	return ""
}
