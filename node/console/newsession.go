package console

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
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// beginSession gives the browser a console session or, if it is on its way back to a CLI login, a pending
// login. verified is the revision of the view that verified the provider's response.
func (v *visit) beginSession(who identity.Identity, verified revision.Revision, back string) (err error) {
	if err := v.admit(who, verified); err != nil {
		return err
	}
	who.Device, err = v.requiredDevice()
	if err != nil {
		return err
	}
	if err := v.checkAuthentication(who); err != nil {
		return err
	}

	s := v.newSession(who)
	request, forCLI := parseCLIRequest(back)
	if forCLI {
		s.ID = request.key
	}
	if err := s.check(v.view, v.cfg.Now()); err != nil {
		return err
	}
	if err := v.reportSignIn(who, s, verified); err != nil {
		return err
	}

	if forCLI {
		return v.setPendingLogin(s) // the leader records the login when it registers the key
	}
	return v.setSession(who, s)
}

// admit refuses a user who cannot become an administrator, however they authenticate.
func (v *visit) admit(who identity.Identity, verified revision.Revision) error {
	if err := v.view.Keyring.Closed(); err != nil {
		return err
	}

	switch {
	case v.view.Keyring.BlockOf(&who) != nil:
		return fault.New(fault.Denied, "an administrator has blocked this user")
	case v.view.Keyring.RevocationOf(&who, "", verified) != nil:
		return fault.Wrap(fault.Denied, login.ErrReauthenticate)
	case adminsession.RoleOf(v.view, who.Groups) == "":
		return fault.New(fault.Denied, "the user is in no group that has a role at the console")
	}
	return nil
}

func (v *visit) newSession(who identity.Identity) *Session {
	settings, now := v.view.Config.Settings, v.cfg.Now()
	life := min(adminsession.MaxLife, time.Duration(min(settings.Session.Recheck, settings.Session.Max)))

	s := &Session{ID: rand.Text(), Subject: who.Subject, Email: who.Email, Revision: v.view.Revision.Exact(),
		Expires: now.Add(life).Unix(), ACR: v.acceptedClasses(who), Device: who.Device,
		Groups: slices.DeleteFunc(settings.Console.Groups(),
			func(g string) bool { return !v.view.Config.Policy.InGroup(who.Groups, g) })}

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
func (v *visit) reportSignIn(who identity.Identity, s *Session, verified revision.Revision) error {
	if v.cfg.ReportSignIn == nil {
		return nil
	}

	// The error only says that the groups are recorded as unknown.
	who, _ = idpclient.KeepGroups(v.r.Context(), v.view, v.cfg.Logger, idpclient.Proof{Who: who})
	if who.GroupsAmong != "" { // only the groups that policies name were kept
		who.Groups = slices.Compact(slices.Sorted(slices.Values(slices.Concat(who.Groups, s.Groups))))
	}

	now := state.Stamp(v.cfg.Now())
	in := &iapmeshv1.SignIn{Administrative: true, SessionId: s.ID, Identity: signins.IdentityProto(who),
		Revision: state.RevisionProto(verified), SignedInAt: now, CheckedAt: now}
	if source := v.source(); source.IsValid() {
		in.SourceAddress = source.String()
	}

	ctx, cancel := context.WithTimeout(v.r.Context(), askWithin)
	defer cancel()
	if v.cutOff() {
		cancel() // do not wait for a leader
	}
	return v.cfg.ReportSignIn(ctx, in)
}

// setSession gives the browser its cookie, once the sign-in is in the audit log.
func (v *visit) setSession(who identity.Identity, s *Session) error {
	token, err := sign(v.cfg.NodeID, v.cfg.NodeKey, typeSession, s)
	if err != nil {
		return err
	}

	record := v.signInRecord(who, audit.Allow)
	record.Actor.SessionID, record.Detail["role"] = s.ID, string(s.Role)
	if s.MFATime != 0 {
		record.Detail["mfa_at"] = time.Unix(s.MFATime, 0).UTC().Format(time.RFC3339)
	}
	if err := v.cfg.AuditLog.Record(v.r.Context(), record); err != nil {
		return fault.Wrap(fault.Unavailable, err)
	}

	// The cookie outlives the session, so that an open page can tell "expired" from "signed out".
	v.setCookie(sessionCookie, token, 12*time.Hour, http.SameSiteLaxMode)
	return nil
}
