// Package grants implements just-in-time access on the leader. It stores users' requests for temporary groups
// and the approvers' decisions. Proxies call it through Client.
//
// It maintains these invariants:
//   - The leader verifies each user's session itself, and trusts only proxies that already serve all routes.
//   - A request's user and content never change under the same ID, so approvers approve exactly what they
//     saw.
//   - Users cannot answer their own requests.
//   - Every approval passes the same checks, and only grant creates a membership.
//   - Every step is recorded in the audit log, with the access request's ID as the request ID.
//
// Package node/state decides whether a request is valid, the gate enforces memberships, and
// node/signin/login/internal/accessrequest serves the pages.
package grants

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/grants/webhook"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on access requests, which are stored on every node.
const (
	MaxReason  = 500            // characters, as in the portal's forms
	openFor    = 24 * time.Hour // how long an unanswered request stays open
	keptFor    = 24 * time.Hour // how long a request is kept after it ends
	maxOpen    = 5              // open requests per user
	maxOfUser  = 30             // stored requests per user, which prevents flooding the webhook
	maxStored  = 5000
	maxNameLen = 256 // maximum length of an email address shown next to a subject
)

const (
	open      = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN
	approved  = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED
	refused   = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED
	withdrawn = iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN
)

// Config configures a Service. All fields are required.
type Config struct {
	Writer   *txn.Writer
	Caller   func(context.Context) (string, error) // returns the ID of the calling node
	Identify func(view *state.View, token string) (*session.Session, error)
	// Latest returns the most recent identity that the identity provider reported for a user. It returns
	// NotFound if none is known.
	Latest func(ctx context.Context, subject string) (identity.Identity, error)
}

// Service implements AccessRequestService.
type Service struct {
	iapmeshv1.UnimplementedAccessRequestServiceServer
	cfg        Config
	operations *operation.Runner
}

// New returns a new Service.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg}
	s.operations = operation.NewRunner(cfg.Writer, operation.Handlers{operation.EndApproved: s.endApproved})
	return s
}

// updateWithin is the timeout for an update. It replaces the caller's deadline.
const updateWithin = 30 * time.Second

// update runs decide in a transaction. It returns decide's error unwrapped, because the user sees it. It
// ignores cancellation of ctx, so that a user who disconnects during the commit does not delay the audit
// record.
func (s *Service) update(
	ctx context.Context, what string, decide func(*txn.Tx) error,
) (revision.Revision, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), updateWithin)
	defer cancel()
	var refusal error
	at, err := s.cfg.Writer.Act(ctx, what, func(t *txn.Tx) error {
		refusal = decide(t)
		return refusal
	})
	if refusal != nil && errors.Is(err, refusal) {
		err = refusal
	}
	return at, err
}

// user is an authenticated requester or approver.
type user struct {
	*session.Session
	nodes []string // the nodes that vouch for the session
}

// userOf verifies a session token. A proxy with a route selector can sign any session, but must not influence
// other routes. Therefore neither the calling proxy nor the signing proxy may have a selector. Private
// proxies always have one.
func (s *Service) userOf(t *txn.Tx, token string) (user, error) {
	caller, err := s.cfg.Caller(t.Ctx)
	if err != nil {
		return user{}, err
	}
	who, err := s.cfg.Identify(t.View, token)
	if err != nil {
		return user{}, err
	}
	for _, id := range []string{caller, who.MintingNode} {
		if n := t.View.Keyring.Nodes[id]; n == nil || !n.TokensCount() || !n.HasRole(keyring.RoleProxy) ||
			n.RouteSelector != "" {
			return user{}, fault.New(fault.Denied, "node %s is not a proxy for all routes. Only such proxies take "+
				"requests for access: ask an administrator to send the sign-in host to them", id)
		}
	}
	return user{who, slices.Compact([]string{caller, who.MintingNode})}, nil
}

// atSignInHost returns an error unless the session belongs to the sign-in host. A session for an
// application's host is visible to that host's proxies and ingresses.
func (u user) atSignInHost(v *state.View) error {
	if u.Host == "" || !v.Config.Settings.ForSignIn(u.Host) {
		return fault.New(fault.Denied, "this needs a session of the sign-in host")
	}
	return nil
}

func (u user) person() *iapmeshv1.AccessPerson { return state.PersonOf(&u.Identity) }

func (u user) actor() audit.Actor {
	return audit.Actor{Subject: u.Identity.Subject, Email: u.Identity.Email, SessionID: u.ID,
		MintingNode: u.MintingNode, MintingProvisioningKey: u.MintingKey, SigningKID: u.KID}
}

// AskForAccess implements AccessRequestService.
func (s *Service) AskForAccess(
	ctx context.Context, req *iapmeshv1.AskForAccessRequest,
) (*iapmeshv1.AskForAccessResponse, error) {
	var r *iapmeshv1.AccessRequest
	at, err := s.update(ctx, "ask for access", func(t *txn.Tx) error {
		who, err := s.userOf(t, req.Token)
		if err != nil {
			return err
		}
		if r, err = newRequest(t, who, req); err != nil {
			return err
		}
		have, err := admit(t, r)
		if have != nil || err != nil {
			r = have
			return err
		}

		t.Put(state.PutAccessRequest(r))
		webhook.Announce(t, r)
		step{action.RequestAccess, who.actor(), r, r.Reason}.record(t)
		if r.SelfApproved {
			step{action.ApproveAccess, who.actor(), r, ""}.record(t)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.AskForAccessResponse{Request: r, Revision: state.RevisionProto(at)}, nil
}

func newRequest(t *txn.Tx, who user, req *iapmeshv1.AskForAccessRequest) (*iapmeshv1.AccessRequest, error) {
	if !t.View.Config.MayAsk(&who.Identity, req.Group) { // do not reveal whether the group exists
		return nil, fault.New(fault.Denied, "you may not ask for %.80q", req.Group)
	}

	g, d := t.View.Config.TemporaryGroups[req.Group], req.Duration.AsDuration()
	if d < time.Second || d > time.Duration(g.Max) {
		return nil, fault.New(fault.Invalid, "the duration must be between 1s and %s", time.Duration(g.Max))
	}

	reason, err := oneLine(req.Reason)
	if err != nil {
		return nil, err
	}
	if reason == "" {
		return nil, fault.New(fault.Invalid, "give a reason")
	}

	var id [16]byte
	_, _ = rand.Read(id[:]) // it never fails
	r := &iapmeshv1.AccessRequest{
		Id: hex.EncodeToString(id[:]), Group: g.Name, Requester: who.person(), Reason: reason,
		Duration: durationpb.New(d), AskedAt: state.Stamp(t.Now), State: open,
		EndsAt: state.Stamp(t.Now.Add(openFor)), Epoch: t.View.Revision.Epoch, Nodes: who.nodes,
	}

	if !g.SelfApproval {
		return r, nil
	}
	r.SelfApproved = true
	grant(t, r, who, d)
	return r, who.atSignInHost(t.View)
}

// oneLine collapses the white space in a reason. It rejects characters that could make a page or terminal
// display something other than the actual text.
func oneLine(text string) (string, error) {
	if len(text) <= 2*utf8.UTFMax*MaxReason {
		text = strings.Join(strings.Fields(text), " ")
	}
	if utf8.RuneCountInString(text) > MaxReason || strings.ContainsFunc(text, func(r rune) bool {
		return unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) || r == unicode.ReplacementChar
	}) {
		return "", fault.New(fault.Invalid, "the reason must be plain text of at most %d characters", MaxReason)
	}
	return text, nil
}

// admit enforces the limits on a new request. If an identical request is already open, it returns that
// request.
func admit(t *txn.Tx, r *iapmeshv1.AccessRequest) (same *iapmeshv1.AccessRequest, err error) {
	own, waiting := t.View.AccessRequestsOf(r.Requester.Subject), 0
	for _, have := range own {
		switch {
		case !state.IsOpen(have, t.Now) || r.SelfApproved:
		case have.Group != r.Group:
			waiting++
		case have.Reason == r.Reason && proto.Equal(have.Duration, r.Duration):
			return have, nil
		default:
			return nil, fault.New(fault.Conflict, "you have asked for %s already: withdraw that request first",
				r.Group)
		}
	}

	switch {
	case waiting >= maxOpen:
		err = fault.New(fault.Exhausted, "you have %d open requests: withdraw one first", waiting)
	case len(own) >= maxOfUser:
		err = fault.New(fault.Exhausted, "you have made %d requests lately: try again tomorrow", len(own))
	case len(t.View.AccessRequests()) >= maxStored:
		err = fault.New(fault.Exhausted, "the mesh stores %d requests, and takes no more: tell an administrator",
			maxStored)
	}
	return nil, err
}

func nameOf(who *identity.Identity) string {
	if who.Email == "" || len(who.Email) > maxNameLen {
		return who.Subject
	}
	return who.Email + " (" + who.Subject + ")"
}

var (
	errNoRequest = fault.New(fault.NotFound, "there is no such request")
	errOver      = fault.New(fault.Conflict, "the request has been answered already, or has ended")
)

// read returns a copy of a request, and guards the transaction against concurrent changes to it.
func read(t *txn.Tx, id string) (*iapmeshv1.AccessRequest, error) {
	r := t.View.AccessRequest(id)
	if r == nil {
		return nil, errNoRequest
	}
	if e, err := t.Get(state.PrefixAccessRequest + id); err != nil {
		return nil, err
	} else if e == nil {
		return nil, errNoRequest
	}
	return proto.CloneOf(r), nil
}

// withdraw ends an open request, or a membership together with the user's other active approvals for the
// group. It returns the requests that it changed.
func withdraw(t *txn.Tx, r *iapmeshv1.AccessRequest, by string) (ended []*iapmeshv1.AccessRequest, _ error) {
	if state.IsOpen(r, t.Now) || state.IsInForce(r, t.Now) {
		ended = append(ended, r)
	}
	for _, other := range t.View.AccessRequestsOf(r.Requester.GetSubject()) {
		if r.State == approved && other.Id != r.Id && other.Group == r.Group && state.IsInForce(other, t.Now) {
			other, err := read(t, other.Id)
			if err != nil {
				return nil, err
			}
			ended = append(ended, other)
		}
	}

	if len(ended) == 0 && r.State != withdrawn {
		return nil, errOver
	}

	for _, e := range ended {
		wasOpen := e.State == open
		e.State, e.WithdrawnBy, e.EndsAt = withdrawn, by, state.Stamp(t.Now)
		t.Put(state.PutAccessRequest(e))
		if wasOpen {
			webhook.AnnounceOutcome(t, e)
		}
	}
	return ended, nil
}
