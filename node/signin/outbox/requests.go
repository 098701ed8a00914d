package outbox

import (
	"context"
	"errors"
	"net/http"
	"strconv"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/idpevents"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// leader is the part of MeshService that entries are delivered to.
type leader interface {
	EndSession(ctx context.Context, sessionID, subject, token string) error
	KeepSignIn(ctx context.Context, in *iapmeshv1.SignIn) error
	RenewSession(ctx context.Context, sessionID, host, secret string) (*iapmeshv1.RenewSessionResponse, error)
	ServeProvider(context.Context, *iapmeshv1.ServeProviderRequest) (*iapmeshv1.ServeProviderResponse, error)
}

// consents is the part of ConsentService that entries are delivered to.
type consents interface {
	EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest) error
}

// kind identifies the message type of an entry. The values are persisted in files.
type kind string

const (
	kindSignIn               kind = "sign_in"               // SignIn
	kindSignOut              kind = "sign_out"              // EndSessionRequest
	kindDisconnect           kind = "disconnect"            // EndConsentRequest
	kindUnverifiedSignOut    kind = "unverified_sign_out"   // RenewSessionRequest
	kindUnverifiedDisconnect kind = "unverified_disconnect" // EndConsentRequest
	kindProviderLogout       kind = "provider_logout"       // ServeProviderRequest
	kindProviderReport       kind = "provider_report"       // ServeProviderRequest
)

func kinds() []kind {
	return []kind{kindSignIn, kindSignOut, kindDisconnect, kindUnverifiedSignOut, kindUnverifiedDisconnect,
		kindProviderLogout, kindProviderReport}
}

// verified reports whether the proxy has verified that requests of this kind refer to a real session.
func (k kind) verified() bool { return k == kindSignIn || k == kindSignOut || k == kindDisconnect }

// ErrSignedOut is returned by Check for a session whose sign-out the leader has not confirmed yet.
var ErrSignedOut = errors.New("signed out at this proxy")

// Check returns ErrSignedOut if a pending entry ends the session.
func (o *Outbox) Check(s *session.Session) error {
	if o.refuses(sessionid.Browser(s.ID)) ||
		s.Open.Successor != "" && o.refuses(sessionid.Browser(s.Open.Successor)) ||
		s.Consent != "" && o.refuses(consentName(s.Identity.Subject, s.Consent)) {
		return ErrSignedOut
	}
	return nil
}

func (o *Outbox) refuses(name string) bool {
	_, refused := o.refused.Load(name)
	return refused
}

// consentName returns the key in Outbox.refused for a consent that is being ended. The key includes the user,
// because a user can ask to end any consent ID, even someone else's.
func consentName(subject, id string) string { return strconv.Quote(subject) + " " + id }

// SignIn queues a sign-in. It waits for the leader only if writing to disk fails. If it returns an error, the
// user must not be signed in.
func (o *Outbox) SignIn(ctx context.Context, in *iapmeshv1.SignIn) error {
	e, err := o.newEntry(header{Kind: kindSignIn, Key: in.SessionId}, in)
	if err != nil {
		return err
	}
	if o.admit(e) != e {
		return ErrFull
	}

	saveErr := o.save(e)
	if saveErr == nil {
		o.schedule(e)
		return nil
	}

	defer o.remove(e)
	if err := o.deliver(ctx, e); err != nil {
		return fault.New(fault.Unavailable, "store a sign-in: %w", errors.Join(saveErr, err))
	}
	return nil
}

// SignOut ends all sessions of the browser that session id belongs to. token is that session's token, and may
// be empty. SignOut waits for the leader until ctx is done.
func (o *Outbox) SignOut(ctx context.Context, id, subject, token string) Result {
	if o.Full() {
		token = "" // the token is large, and only serves to raise the leader's rate limit
	}

	// The leader does not know the sessions whose sign-ins are still queued, so send a separate sign-out for
	// each.
	requests := []*iapmeshv1.EndSessionRequest{{SessionId: id, Subject: subject, Token: token}}
	for _, other := range o.pendingSignIns(id) {
		if other != id {
			requests = append(requests, &iapmeshv1.EndSessionRequest{SessionId: other})
		}
	}

	result := Delivered
	for _, req := range requests {
		e, err := o.newEntry(header{Kind: kindSignOut, Key: req.SessionId, Refuses: sessionid.Browser(id)}, req)
		if err != nil {
			return Unsaved
		}
		result = min(result, o.send(ctx, e))
	}
	return result
}

// HasSignIn reports whether the sign-in of a session is still waiting for the leader.
func (o *Outbox) HasSignIn(id string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.queues[kindSignIn].entries[id] != nil
}

// pendingSignIns returns the session IDs of the pending sign-ins from the same browser as a session.
func (o *Outbox) pendingSignIns(id string) []string {
	o.mu.Lock()
	defer o.mu.Unlock()

	var ids []string
	for other := range o.queues[kindSignIn].entries {
		if sessionid.SameBrowser(id, other) {
			ids = append(ids, other)
		}
	}
	return ids
}

// SignOutUnverified queues a sign-out for a client that has only a renewal secret. It takes effect once the
// leader has verified the secret.
func (o *Outbox) SignOutUnverified(ctx context.Context, id, host, secret string) Result {
	req := &iapmeshv1.RenewSessionRequest{SessionId: id, Host: host, Secret: secret}
	e, err := o.newEntry(header{Kind: kindUnverifiedSignOut}, req)
	if err != nil {
		return Unsaved
	}
	return o.post(ctx, e)
}

// EndConsent disconnects an MCP client, and waits for the leader until ctx is done. verified indicates that
// the caller has seen a valid access token for the consent.
func (o *Outbox) EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest, verified bool) Result {
	h := header{Kind: kindUnverifiedDisconnect}
	if verified {
		h.Kind = kindDisconnect
	}
	if req.Id != "" {
		h.Refuses = consentName(req.Subject, req.Id)
	}

	e, err := o.newEntry(h, req)
	if err != nil {
		return Unsaved
	}
	return o.send(ctx, e)
}

// RetryReport queues a deactivation or a shared signal that the leader could not handle, and that the proxy
// has verified. Unauthenticated callers cannot use up the room for such reports.
func (o *Outbox) RetryReport(ctx context.Context, req *iapmeshv1.ServeProviderRequest) {
	if e, err := o.newEntry(header{Kind: kindProviderReport}, req); err == nil {
		o.post(ctx, e)
	}
}

// RetryLogout is like RetryReport, for an identity provider's request that the proxy has not verified.
func (o *Outbox) RetryLogout(ctx context.Context, req *iapmeshv1.ServeProviderRequest) {
	if e, err := o.newEntry(header{Kind: kindProviderLogout}, req); err == nil {
		o.post(ctx, e)
	}
}

// ShouldRetry reports whether a provider's request may succeed later, given the leader's response.
func ShouldRetry(resp *iapmeshv1.ServeProviderResponse, err error) bool {
	return err != nil || resp.Status == http.StatusServiceUnavailable ||
		resp.Status == http.StatusTooManyRequests
}

// AdminSignIn delivers a console sign-in, or queues it if ctx is done first. If it returns an error, the
// administrator must not be signed in.
func (o *Outbox) AdminSignIn(ctx context.Context, in *iapmeshv1.SignIn) error {
	e, err := o.newEntry(header{Kind: kindSignIn, Key: in.SessionId}, in)
	if err != nil {
		return err
	}

	if o.send(ctx, e) == Unsaved {
		return fault.New(fault.Unavailable, "the sign-in could be neither delivered to the leader nor queued")
	}
	return nil
}

// deliver makes one delivery attempt. It returns nil if the entry needs no further attempts.
func (o *Outbox) deliver(ctx context.Context, e *entry) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()

	switch e.Kind {
	case kindSignIn:
		return call(ctx, e, &iapmeshv1.SignIn{}, o.cfg.Leader.KeepSignIn)
	case kindSignOut:
		return call(ctx, e, &iapmeshv1.EndSessionRequest{}, o.deliverSignOut)
	case kindUnverifiedSignOut:
		return call(ctx, e, &iapmeshv1.RenewSessionRequest{}, o.verifySignOut)
	case kindDisconnect, kindUnverifiedDisconnect:
		return call(ctx, e, &iapmeshv1.EndConsentRequest{}, o.deliverDisconnect)
	case kindProviderLogout, kindProviderReport:
		received := map[string]string{idpevents.HeaderReceived: strconv.FormatInt(e.Created.Unix(), 10)}
		return call(ctx, e, &iapmeshv1.ServeProviderRequest{Header: received}, o.deliverLogout)
	}
	return fault.New(fault.Invalid, "unknown kind of entry %q", e.Kind)
}

// call merges an entry's payload into req, and passes req to f.
func call[M proto.Message](ctx context.Context, e *entry, req M, f func(context.Context, M) error) error {
	if err := (proto.UnmarshalOptions{Merge: true}).Unmarshal(e.payload, req); err != nil {
		return fault.New(fault.Invalid, "decode an entry: %w", err)
	}
	return f(ctx, req)
}

func (o *Outbox) deliverSignOut(ctx context.Context, req *iapmeshv1.EndSessionRequest) error {
	return o.cfg.Leader.EndSession(ctx, req.SessionId, req.Subject, req.Token)
}

func (o *Outbox) verifySignOut(ctx context.Context, req *iapmeshv1.RenewSessionRequest) error {
	signInPending := len(o.pendingSignIns(req.SessionId)) > 0
	resp, err := o.cfg.Leader.RenewSession(ctx, req.SessionId, req.Host, req.Secret)
	switch {
	case fault.Is(err, fault.Unauthenticated) && !signInPending:
		return nil // the secret is wrong, or the sign-in has already ended
	case err != nil:
		return err
	case o.SignOut(ctx, req.SessionId, resp.GetIdentity().GetSubject(), "") == Unsaved:
		return fault.New(fault.Unavailable, "the verified sign-out could not be stored")
	}
	return nil
}

func (o *Outbox) deliverDisconnect(ctx context.Context, req *iapmeshv1.EndConsentRequest) error {
	if err := o.cfg.Consents.EndConsent(ctx, req); !fault.Is(err, fault.NotFound) {
		return err
	}
	return nil
}

func (o *Outbox) deliverLogout(ctx context.Context, req *iapmeshv1.ServeProviderRequest) error {
	resp, err := o.cfg.Leader.ServeProvider(ctx, req)
	if err == nil && ShouldRetry(resp, nil) {
		return fault.New(fault.Internal, "the leader responded to a provider's request with %d", resp.Status)
	}
	return err
}
