// Package adminsession decides whether an administrator's session is valid, and which role it has. The same
// rules apply to a browser's cookie at the console and to a short-lived profile.
//
// A session stores only what was verified at sign-in. Its role and the sign-in requirements come from the
// current view on every call, so a configuration change or a revocation takes effect immediately. Nothing
// that a proxy reports or signs is trusted (docs/decisions/0048).
//
// Package node/console authenticates administrators, and node/control/provision stores their sessions.
//
// The mesh port checks only that a session's key is known. Everything else is checked on each call, in open
// streams, and again before a commit that grants access. Closing the connection instead would hide the reason
// behind a TLS alert, lose the response to a call that ends its own session, and let a request in flight lift
// its sender's block.
package adminsession

import (
	"cmp"
	"errors"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxLife is the maximum lifetime of a session.
const MaxLife = time.Hour

// PathSignOut is the console's sign-out page. Proxies link to it.
const PathSignOut = "/sign-out"

// defaultConsolePort is the port that the manual and the Helm chart use.
const defaultConsolePort = "8443"

// ConsoleURL returns the URL, without a path, with which a proxy links to the console on one of its hosts.
// listen is the proxy's own listen.console, which may be empty.
func ConsoleURL(console resource.Console, host, listen string) string {
	_, port, _ := net.SplitHostPort(listen)
	if console.Port != 0 {
		port = strconv.Itoa(console.Port)
	}
	return "https://" + strings.TrimSuffix(host+":"+cmp.Or(port, defaultConsolePort), ":443")
}

// ErrExpired is wrapped by the error for a session that has expired.
var ErrExpired = errors.New("it has expired")

// ErrRevoked is wrapped by the error for a session that was revoked or signed out.
var ErrRevoked = errors.New("it was revoked")

// InvalidError identifies a refused session for the audit log. It has the same message and kind as Err.
type InvalidError struct {
	Subject, Email, SessionID string
	Err                       error
}

func (e *InvalidError) Error() string { return e.Err.Error() }
func (e *InvalidError) Unwrap() error { return e.Err }

// ErrCommandLineOff is the error for CLI logins and their sessions while short-lived profiles are disabled.
var ErrCommandLineOff = fault.New(fault.Denied, "CLI login is not enabled for this mesh: an owner can set "+
	"console.command_line to true in Settings")

// Check returns the current role of a session. The error is Unauthenticated if the session is not valid,
// Denied if its subject has no role and no zone, and Unavailable if this node cannot tell. The first two are
// an *InvalidError.
func Check(view *state.View, s *iapmeshv1.AdminSession, now time.Time) (keyring.AdminRole, error) {
	if view == nil || view.Problem != nil {
		return "", fault.New(fault.Unavailable, "this node cannot read the latest access rules")
	}

	role, err := check(view, s, now)
	if err != nil {
		return "", &InvalidError{Subject: s.Subject, Email: s.Email, SessionID: s.Id, Err: err}
	}
	return role, nil
}

func check(view *state.View, s *iapmeshv1.AdminSession, now time.Time) (keyring.AdminRole, error) {
	who := IdentityOf(s)
	name := cmp.Or(s.Email, s.Subject)
	if err := whyInvalid(view, s, &who, now); err != nil {
		return "", fault.New(fault.Unauthenticated, "the session of %s is not valid: %w", name, err)
	}
	if isProfile(s) && !view.Config.Settings.Console.CommandLine {
		return "", ErrCommandLineOff
	}

	if service := serviceOf(view.Config, s); service != nil {
		who = identity.Service(service.Name, service.Groups)
	}
	if closed := JobOf(view.Config, s).Closed; closed != nil {
		viewers := resource.RoleEntries(view.Config.Settings.Console.Viewers)
		if len(viewers.Matching(view.Config.Policy, &who)) == 0 {
			return "", closed
		}
		return keyring.Viewer, nil
	}

	role := RoleOf(view, &who)
	if role == "" {
		return "", fault.New(fault.Denied, "%s is in no group that has a role at the console, and has no role "+
			"by email address: an owner can check the console field of Settings, or the editors of the Zone", name)
	}
	return role, nil
}

// IdentityOf returns the parts of the administrator's identity that a session stores.
func IdentityOf(s *iapmeshv1.AdminSession) identity.Identity {
	return identity.Identity{Subject: s.Subject, Email: s.Email, Groups: s.Groups, ACR: s.Acr,
		Device: signins.DeviceOf(s.Device)}
}

// isProfile reports whether s is a short-lived profile rather than a browser session.
func isProfile(s *iapmeshv1.AdminSession) bool { return len(s.PublicKey) > 0 }

func whyInvalid(view *state.View, s *iapmeshv1.AdminSession, who *identity.Identity, now time.Time) error {
	began := state.RevisionOf(s.Revision)
	if r := view.Keyring.RevocationOf(who, s.Id, began); r != nil {
		return errRevoked(r)
	}

	switch {
	case view.Keyring.Fenced(began):
		return errors.New("the mesh was restored")
	case view.Config.Settings == nil:
		return errors.New("the mesh has no Settings")
	case !now.Before(state.Time(s.ExpiresAt)):
		return ErrExpired
	}

	if n := view.Keyring.Nodes[s.NodeId]; isProfile(s) && (n == nil || !n.TokensCount()) {
		return errors.New("the control node that authenticated it is no longer trusted")
	}

	if who.Provider() == identity.ServiceProvider {
		return checkTokenRule(view.Config, s)
	}
	return cmp.Or(checkRequirements(&view.Config.Settings.Console, s, now), view.DeviceHolds(who.Device))
}

// MeetsRequirements reports whether a session's sign-in satisfies a configuration, which must have Settings.
func MeetsRequirements(config *resource.Configuration, s *iapmeshv1.AdminSession, now time.Time) bool {
	if IdentityOf(s).Provider() == identity.ServiceProvider {
		return checkTokenRule(config, s) == nil
	}
	return checkRequirements(&config.Settings.Console, s, now) == nil
}

func errRevoked(r *keyring.Revocation) error {
	switch {
	case r.Kind == keyring.RevokeDevice:
		return errors.New("its device was revoked")
	case r.Block:
		return fault.WithCode(errors.New("the account is blocked"), diag.ErrorAccountBlocked)
	}
	return ErrRevoked
}

// checkRequirements applies console.mfa, console.acr and console.devices to a person's session.
func checkRequirements(console *resource.Console, s *iapmeshv1.AdminSession, now time.Time) error {
	hasClass := slices.ContainsFunc(s.Acr, func(acr string) bool { return slices.Contains(console.ACR, acr) })

	switch {
	case console.MFA != 0 && s.MfaAt == nil:
		return errors.New("the mesh requires MFA")
	case console.MFA != 0 && now.Sub(s.MfaAt.AsTime()) > time.Duration(console.MFA):
		return ErrExpired
	case len(console.ACR) > 0 && !hasClass:
		return errors.New("the mesh requires a different sign-in method")
	case len(console.Devices) > 0 && !slices.Contains(console.Devices, s.Device.GetAuthority()):
		return errors.New("the mesh requires a managed device")
	}
	return nil
}

// serviceOf returns the Service that owns a session, or nil if it is a person's session or the Service was
// deleted.
func serviceOf(config *resource.Configuration, s *iapmeshv1.AdminSession) *resource.Service {
	name, ok := strings.CutPrefix(s.Subject, identity.ServiceProvider+"/")
	if !ok {
		return nil
	}
	return config.Services[name]
}

// RoleOf returns a user's console role. For a user without one, it returns Editor if a Zone lists the user as
// an editor, and "" otherwise.
func RoleOf(view *state.View, who *identity.Identity) keyring.AdminRole {
	role := ConsoleRole(view.Config, who)
	if role == "" && len(ZonesIn(view.Config, who)) > 0 {
		return keyring.Editor
	}
	return role
}

// ConsoleRole returns the highest role that Settings give a user by group or verified email address, or "".
func ConsoleRole(config *resource.Configuration, who *identity.Identity) keyring.AdminRole {
	if config.Settings == nil {
		return ""
	}

	matching := config.Settings.Console.EntriesFor(config.Policy, who)
	in := func(named []string) bool {
		return slices.ContainsFunc(matching, func(entry string) bool { return slices.Contains(named, entry) })
	}
	switch console := config.Settings.Console; {
	case in(console.Owners):
		return keyring.Owner
	case in(console.Operators):
		return keyring.Operator
	case in(console.Viewers):
		return keyring.Viewer
	}
	return ""
}
