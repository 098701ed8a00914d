package session

import (
	"crypto/rand"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

// ErrBlocked indicates that the user is blocked, and cannot sign in until an operator lifts the block.
var ErrBlocked = fault.New(fault.Denied, "user is blocked")

// ErrClosed indicates that the mesh was restored from a backup, and allows no sign-ins until an operator
// confirms the restore.
var ErrClosed = fault.New(fault.Unavailable,
	"the mesh was restored: users can sign in when an administrator has confirmed the restore")

// Grant describes the session to mint.
type Grant struct {
	Identity identity.Identity
	ID       string            // the same on every host for one sign-in; generated if empty
	Host     string            // the only host for which the session is valid; empty means any
	Minted   revision.Revision // the sign-in's revision, if it happened elsewhere; defaults to the view's

	SignedInAt time.Time // defaults to now
	CheckedAt  time.Time // when the provider last confirmed the sign-in; defaults to now
	Unchecked  bool      // a due check got no response from the provider, so the token is short-lived

	Open Open // if Open.Only is set, the token must not be given to any client

	// If Route is set, the token is an access token rather than a session token. Client is then the MCP client
	// that may use it, and Route is the only route that it opens.
	Client, Route string
	Consent       string // see Session.Consent

	// Binding ties the token to the client's renewal secret. If Binding.Key is set, the token is a statement: a
	// token with which the CLI proves its sign-in to any host. Only Renewable accepts statements.
	Binding offline.Binding
}

// UncheckedLife is the maximum lifetime of a token that is issued while the provider or the leader is
// unreachable.
const UncheckedLife = 15 * time.Minute

// expires returns the expiry time of a token that is minted at now.
func (g *Grant) expires(t resource.SessionTimes, now time.Time) time.Time {
	life, checked := time.Duration(t.Token), g.CheckedAt.Add(time.Duration(t.Recheck))
	if g.Unchecked {
		// A brief outage must not postpone the next check by more than session.recheck.
		life = min(life, UncheckedLife, time.Duration(t.Recheck))
		checked = checked.Add(time.Duration(*t.Offline))
	}

	ends := now.Add(life)
	if g.Open.Uncheckable {
		// Expire the token after session.recheck anyway. By then, the session must be linked to the browser's new
		// session (Open.Successor).
		checked = now.Add(time.Duration(t.Recheck))
	}
	for _, limit := range []time.Time{checked, g.SignedInAt.Add(time.Duration(t.Max))} {
		if limit.Before(ends) {
			ends = limit
		}
	}
	if d := g.Identity.Device; d != nil && d.Until.Before(ends) {
		ends = d.Until
	}
	return ends.Truncate(time.Second)
}

// Minter mints sessions with the node's own keys. It is safe for concurrent use.
type Minter struct {
	keys *Keys
	now  func() time.Time
}

// NewMinter returns a Minter that signs with keys. If now is nil, it uses time.Now.
func NewMinter(keys *Keys, now func() time.Time) *Minter {
	fallback.Clock(&now)
	return &Minter{keys: keys, now: now}
}

// Mint returns a new token and its session. It returns ErrClosed after an unconfirmed restore, ErrBlocked if
// the user is blocked, and ErrRevoked if the sign-in has since been revoked. It returns Invalid if the
// identity is invalid or too large for a token, and Unavailable while this node cannot mint.
func (m *Minter) Mint(view *state.View, g Grant) (string, *Session, error) {
	if err := g.Identity.Validate(); err != nil {
		return "", nil, err
	}
	if g.ID == "" {
		g.ID = rand.Text()
	} else if err := keyring.ValidSessionID(g.ID); err != nil {
		return "", nil, err
	}

	if g.Minted.IsZero() {
		g.Minted = view.Revision
	}
	g.Binding = g.Binding.NotAfter(view.Revision)

	if err := view.Keyring.Closed(); err != nil {
		return "", nil, fmt.Errorf("%w: %w", ErrClosed, err)
	}
	if view.Keyring.Fenced(g.Minted) {
		return "", nil, revoked("signed in at revision %s, before the mesh was restored", g.Minted)
	}
	if view.Keyring.BlockOf(&g.Identity) != nil {
		return "", nil, ErrBlocked
	}
	if r := view.Keyring.RevocationOf(&g.Identity, g.ID, g.Minted); r != nil {
		return "", nil, revoked("%s, at revision %s", r.Kind, r.Revision)
	}
	if err := view.DeviceHolds(g.Identity.Device); err != nil {
		return "", nil, revoked("%v", err)
	}
	if err := consentHolds(view, g.Consent); err != nil {
		return "", nil, err
	}

	settings := view.Config.Settings
	if settings == nil || settings.Issuer == "" {
		return "", nil, fault.New(fault.Unavailable, "create a session: no Settings with an issuer are applied "+
			"yet (iapmesh apply)")
	}
	key, node, err := m.keys.signer(view)
	if err != nil {
		return "", nil, err
	}

	now := m.now().Truncate(time.Second)
	if g.SignedInAt.IsZero() {
		g.SignedInAt = now
	}
	if g.CheckedAt.IsZero() {
		g.CheckedAt = now
	}
	times := view.Config.SessionTimesOf(g.Identity.Provider())
	expires := g.expires(times, now)
	if !expires.After(now) {
		return "", nil, fmt.Errorf("%w: the user has to sign in again", ErrExpired)
	}

	s := &Session{
		Identity: g.Identity, ID: g.ID, Host: g.Host, Minted: g.Minted, KID: key.record.KID, MintingNode: node.ID,
		MintingKey: node.ProvisioningKey, Open: g.Open, Client: g.Client, Route: g.Route, Consent: g.Consent,
		IssuedAt: now, Expires: expires, SignedInAt: g.SignedInAt.Truncate(time.Second),
		CheckedAt: g.CheckedAt.Truncate(time.Second),
		issuer:    settings.Issuer, Binding: g.Binding,
	}
	if g.Binding.Digest != "" && *times.Offline > 0 {
		s.renewableUntil = offline.Deadline(times, s.SignedInAt, s.CheckedAt)
	}

	p := sessions()
	switch {
	case g.Route != "":
		p = access(g.Route)
	case g.Binding.Key != "":
		p = statements()
	}

	c := claims{
		registered: registered{settings.Issuer, p.group, s.IssuedAt.Unix(), s.Expires.Unix()},
		Subject:    g.Identity.Subject, Email: g.Identity.Email, Name: g.Identity.Name, Groups: g.Identity.Groups,
		Among: g.Identity.GroupsAmong, Unverified: g.Identity.UnverifiedEmail, Claims: g.Identity.Claims,
		Session: s.ID, Host: s.Host, AMR: g.Identity.AMR, Revision: s.Minted.Exact(),
		SignedIn: s.SignedInAt.Unix(), Checked: s.CheckedAt.Unix(), Client: g.Client, Consent: g.Consent,
		ACR: g.Identity.ACR, Device: g.Identity.Device, Binding: g.Binding, GroupsCause: g.Identity.GroupsCause,
	}
	if c.Groups == nil && !g.Identity.GroupsUnknown {
		c.Groups = []string{}
	}
	if t := g.Identity.AuthTime; !t.IsZero() {
		c.AuthTime = t.Unix()
	}

	token, err := sign(key, p, c)
	if err != nil {
		return "", nil, err
	}
	m.keys.metrics.minted.Inc()
	return token, s, nil
}

// Sign signs body for a purpose other than a session. The token has the purpose's maximum lifetime, and is
// verified with Verifier.VerifyAs.
func (m *Minter) Sign(view *state.View, p Purpose, body any) (string, error) {
	settings := view.Config.Settings
	switch {
	case p.typ == "" || p.typ == sessionType || p.group == "":
		return "", fault.New(fault.Internal, "sign a token: a purpose and an audience are required")
	case settings == nil || settings.Issuer == "":
		return "", fault.New(fault.Unavailable, "sign %s: no Settings with an issuer are applied yet (iapmesh "+
			"apply)", p.typ)
	}

	key, _, err := m.keys.signer(view)
	if err != nil {
		return "", err
	}
	now := m.now().Truncate(time.Second)
	return sign(key, p, struct {
		registered
		ID   string `json:"jti"`
		Body any    `json:"body"`
	}{registered{settings.Issuer, p.group, now.Unix(), now.Add(p.life).Unix()}, rand.Text(), body})
}
