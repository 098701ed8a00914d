package auth

import (
	"context"
	"crypto/rand"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// beginSession issues a console session, or a pending login if returnTo is a CLI login URL. verified is the
// revision of the view against which the provider's response was verified.
func (h *Handler) beginSession(
	r *web.Request, who identity.Identity, verified revision.Revision, returnTo string,
) (err error) {
	if err := admit(r, who, verified); err != nil {
		return err
	}
	request, forCLI := parseCLIRequest(returnTo)
	role := adminsession.RoleOf(r.View, &who)
	if role == keyring.Editor && !forCLI {
		return errOnlyEditor
	}

	who.Device, err = requiredDevice(r)
	if err != nil {
		return err
	}
	if err := checkAuthentication(r, who); err != nil {
		return err
	}

	s := newSession(r, who)
	if forCLI {
		s.ID = request.key
	}
	// Store the groups that edit zones only for non-owners. Owners do not need them, and too many groups would
	// make the sign-in fail.
	if forCLI && role != keyring.Owner {
		s.Groups = adminGroups(r, who)
	}
	if err := s.Check(r.View, r.Now()); err != nil {
		return err
	}
	if err := h.reportSignIn(r, who, s, verified); err != nil {
		return err
	}

	if forCLI {
		return h.setPendingLogin(r, s) // the leader records the login when it registers the key
	}
	return h.setSession(r, who, s)
}

var (
	errBlocked    = fault.New(fault.Denied, "an administrator has blocked this user")
	errOnlyEditor = fault.New(fault.Denied, "the user is a zone editor, and has no console role")
)

// adminGroups returns the user's groups that have a console role or edit a zone.
func adminGroups(r *web.Request, who identity.Identity) []string {
	return resource.AdminEntries(r.View.Config).Matching(r.View.Config.Policy, &who).Groups()
}

// admit returns an error if the user cannot be an administrator, regardless of how they authenticated.
func admit(r *web.Request, who identity.Identity, verified revision.Revision) error {
	if err := r.View.Keyring.Closed(); err != nil {
		return err
	}

	switch {
	case r.View.Keyring.BlockOf(&who) != nil:
		return errBlocked
	case r.View.Keyring.RevocationOf(&who, "", verified) != nil:
		return fault.Wrap(fault.Denied, login.ErrReauthenticate)
	case adminsession.RoleOf(r.View, &who) == "":
		return noRole(r, who)
	}
	return nil
}

func newSession(r *web.Request, who identity.Identity) *session.Session {
	settings, now := r.View.Config.Settings, r.Now()
	life := min(adminsession.MaxLife, time.Duration(min(settings.Session.Recheck, settings.Session.Max)))

	s := &session.Session{ID: rand.Text(), Subject: who.Subject, Email: who.Email,
		Revision: r.View.Revision.Exact(),
		Expires:  now.Add(life).Unix(), ACR: acceptedClasses(r, who), Device: who.Device,
		Groups: slices.DeleteFunc(settings.Console.Groups(),
			func(g string) bool { return !r.View.Config.Policy.InGroup(who.Groups, g) })}

	if who.HasMFA() && !who.AuthTime.IsZero() {
		s.MFATime = min(who.AuthTime.Unix(), now.Unix())
	}
	if limit := time.Duration(settings.Console.MFA); limit != 0 {
		s.Expires = min(s.Expires, time.Unix(s.MFATime, 0).Add(limit).Unix())
	}
	if who.Device != nil {
		s.Expires = min(s.Expires, who.Device.Until.Unix())
	}
	return s
}

// reportSignIn tells the leader who has signed in, so that a deactivation at the provider can end the
// session. Without a leader, the report is queued.
func (h *Handler) reportSignIn(
	r *web.Request, who identity.Identity, s *session.Session, verified revision.Revision,
) error {
	if h.cfg.ReportSignIn == nil {
		return nil
	}

	withRoles := adminGroups(r, who)

	// Ignore the error, which only explains why the groups are recorded as unknown.
	who, _ = idpclient.KeepGroups(r.Context(), r.View, r.Logger, idpclient.Proof{Who: who})
	if who.GroupsAmong != "" { // only the groups that policies name were kept
		who.Groups = slices.Compact(slices.Sorted(slices.Values(slices.Concat(who.Groups, withRoles))))
	}

	now := state.Stamp(r.Now())
	in := &iapmeshv1.SignIn{Administrative: true, SessionId: s.ID, Identity: signins.IdentityProto(who),
		Revision: state.RevisionProto(verified), SignedInAt: now, CheckedAt: now, SourceAddress: r.SourceAddress()}

	ctx, cancel := context.WithTimeout(r.Context(), web.QueryTimeout)
	defer cancel()
	if r.CutOff() {
		cancel() // do not wait for a leader
	}
	return h.cfg.ReportSignIn(ctx, in)
}

// setSession records the sign-in in the audit log, and then sets the session cookie.
func (h *Handler) setSession(r *web.Request, who identity.Identity, s *session.Session) error {
	token, err := session.Sign(r.NodeID, h.cfg.NodeKey, session.TypeSession, s)
	if err != nil {
		return err
	}

	record := signInRecord(r, who, audit.Allow)
	record.Actor.SessionID, record.Detail["role"] = s.ID, string(s.Role)
	if s.MFATime != 0 {
		record.Detail["mfa_at"] = phrase.Time(time.Unix(s.MFATime, 0))
	}
	if err := r.AuditLog.Record(r.Context(), record); err != nil {
		return fault.Wrap(fault.Unavailable, err)
	}

	// The cookie outlives the session, so that an open page can tell "expired" from "signed out".
	setCookie(r, session.Cookie, token, 12*time.Hour, http.SameSiteLaxMode)
	// A SAML provider's cross-site POST does not carry signedOutCookie, so always delete it.
	setCookie(r, signedOutCookie, "", -time.Second, http.SameSiteLaxMode)
	return nil
}

// requirementError means that a sign-in does not satisfy console.mfa, console.acr or console.devices, or
// exceeds a limit.
type requirementError struct {
	title, advice string // for the user
	stepUp        bool   // a new authentication at the provider could help
	err           error  // for the audit log
}

func (u *requirementError) Error() string { return u.err.Error() }
func (u *requirementError) Unwrap() error { return u.err }

// wantedAuthentication returns the MFA and ACR requirements to send to the identity provider.
func wantedAuthentication(r *web.Request) identity.StepUp {
	console := r.View.Config.Settings.Console
	return identity.StepUp{MFA: console.MFA != 0, ACR: console.ACR}
}

// checkAuthentication checks the provider's signed claims against console.mfa and console.acr. The browser
// can alter the request to the provider, so the request itself proves nothing.
func checkAuthentication(r *web.Request, who identity.Identity) error {
	console := r.View.Config.Settings.Console
	refuse := func(advice string, err error) error {
		return &requirementError{title: "This sign-in does not meet the requirements",
			advice: who.Provider() + " " + advice, stepUp: true, err: err}
	}

	if console.MFA != 0 && !who.HasMFA() {
		return refuse("did not confirm that you completed MFA. You may need to set up MFA in your account there "+
			"first.", fault.New(fault.Denied, "console.mfa: the provider's amr is %.200q", who.AMR))
	}

	// A session expires when its MFA becomes too old, so require fresh MFA unless a useful amount of time is
	// left.
	limit, age := time.Duration(console.MFA), r.Now().Sub(who.AuthTime)
	if limit != 0 && (age > limit-min(limit, adminsession.MaxLife)/2 || age < -keyring.Skew) {
		return refuse("did not confirm that you have just signed in. Sign out there, then try again.",
			fault.New(fault.Denied, "console.mfa: the provider's auth_time is missing or not recent"))
	}

	if len(console.ACR) > 0 && len(acceptedClasses(r, who)) == 0 {
		return refuse("did not confirm that you used the sign-in method that administrators need, such as a "+
			"passkey. You may need to set that up in your account there first.",
			fault.New(fault.Denied, "console.acr: the provider has signed %q", who.ACR))
	}
	return nil
}

// acceptedClasses returns the user's authentication classes that console.acr lists.
func acceptedClasses(r *web.Request, who identity.Identity) []string {
	return slices.DeleteFunc(slices.Clone(who.ACR), func(class string) bool {
		return !slices.Contains(r.View.Config.Settings.Console.ACR, class)
	})
}

// requiredDevice verifies the client certificate of this connection against console.devices. It returns nil
// if no device is required. This node terminates TLS, so no header or proxy is involved.
func requiredDevice(r *web.Request) (*identity.Device, error) {
	authorities := r.View.Config.Settings.Console.Devices
	if len(authorities) == 0 {
		return nil, nil
	}

	refuse := func(title, advice string, why error) (*identity.Device, error) {
		return nil, &requirementError{title: title, advice: advice,
			err: fault.New(fault.Denied, "console.devices: %w", why)}
	}
	const restart = " Your browser remembers which certificate you chose. To choose again, restart the browser."

	if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
		return refuse("This is not a managed device", "Administrators must use a computer that is managed by "+
			"their organization."+restart, fault.New(fault.Denied, "the browser presented no certificate"))
	}

	d, err := r.View.Config.DeviceOf(r.TLS.PeerCertificates[0], r.Now())
	if err == nil && !slices.Contains(authorities, d.Authority) {
		err = fault.New(fault.Denied, "%s does not belong to %q", d.Name(), authorities)
	}
	if err != nil {
		return refuse("Your device certificate is not valid", "It has expired, or is not accepted for "+
			"administrators."+restart, err)
	}

	err = r.View.AdmitsDevice(d, r.Now())
	if r.View.Keyring.RevocationOf(&identity.Identity{Device: d}, "", r.View.Revision) != nil {
		err = fault.New(fault.Denied, "%s is blocked", d.Name())
	}
	switch {
	case fault.Is(err, fault.Unavailable):
		return refuse("Your device cannot be checked at the moment", "The device revocation list is out of "+
			"date. Try again later.", err)
	case err != nil:
		return refuse("This device is blocked", "Its certificate was revoked, or an administrator has "+
			"blocked it.", err)
	}
	return d, nil
}
