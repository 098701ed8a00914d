package grants

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/control/grants/webhook"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var errNoAnswer = fault.About(fault.New(fault.Invalid, "a request can be approved, refused or withdrawn"),
	diag.Field.Ref("state"))

// AnswerAccessRequest implements AccessRequestService.
func (s *Service) AnswerAccessRequest(
	ctx context.Context, req *iapmeshv1.AnswerAccessRequestRequest,
) (*iapmeshv1.AnswerAccessRequestResponse, error) {
	to, err := answerIn(req)
	if err != nil {
		return nil, err
	}
	reason, err := oneLine(req.Reason)
	if err != nil {
		return nil, err
	}

	var r *iapmeshv1.AccessRequest
	at, err := s.update(ctx, "answer the request", func(t *txn.Tx) error {
		who, err := s.userOf(t, req.Token)
		if err != nil {
			return err
		}
		r, err = read(t, req.Id)
		switch {
		case err != nil:
			return err
		case !t.View.MayEnd(&who.Identity, r):
			return errNoRequest
		case to == withdrawn:
			ended, err := withdraw(t, r, nameOf(&who.Identity))
			for _, e := range ended {
				step{action.WithdrawAccess, who.actor(), e, ""}.record(t)
			}
			return err
		case !t.View.MayAnswer(&who.Identity, r):
			return fault.New(fault.Denied, "you cannot answer your own request: ask another approver")
		}

		err = who.atSignInHost(t.View)
		switch {
		case err != nil:
			return err
		case to == refused:
			return refuse(t, r, who, reason)
		case req.ApproveFor != nil:
			return s.approve(t, r, who, req.ApproveFor.AsDuration())
		}
		return s.approve(t, r, who, r.Duration.AsDuration())
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.AnswerAccessRequestResponse{Request: r, Revision: state.RevisionProto(at)}, nil
}

// answerIn validates req and returns the state that it requests.
func answerIn(req *iapmeshv1.AnswerAccessRequestRequest) (iapmeshv1.AccessRequestState, error) {
	switch {
	case req.Reason != "" && req.State != refused:
		return 0, fault.New(fault.Invalid, "only a refusal takes a reason")
	case req.ApproveFor != nil && req.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_UNSPECIFIED:
		return approved, nil
	case req.ApproveFor == nil && (req.State == approved || req.State == refused || req.State == withdrawn):
		return req.State, nil
	}
	return 0, errNoAnswer
}

// refuse denies an open request, even if it already has its first approval.
func refuse(t *txn.Tx, r *iapmeshv1.AccessRequest, by user, reason string) error {
	switch {
	case r.State == refused && r.Approver.GetSubject() == by.Identity.Subject: // a retried call
		return nil
	case !state.IsOpen(r, t.Now):
		return errOver
	}
	r.State, r.Approver, r.RefusalReason = refused, by.person(), reason
	r.AnsweredAt, r.EndsAt = state.Stamp(t.Now), state.Stamp(t.Now)
	t.Put(state.PutAccessRequest(r))
	webhook.AnnounceOutcome(t, r)
	step{action.RefuseAccess, by.actor(), r, reason}.record(t)
	return nil
}

// approve applies one approval of r for the duration d. The group's current configuration determines whether
// a second approval is needed.
func (s *Service) approve(t *txn.Tx, r *iapmeshv1.AccessRequest, by user, d time.Duration) error {
	isCaller := func(p *iapmeshv1.AccessPerson) bool { return p.GetSubject() == by.Identity.Subject }
	switch asked := r.Duration.AsDuration(); {
	case d < time.Second || d > asked:
		return fault.New(fault.Invalid, "you can grant between 1 second and %s, which was asked for",
			phrase.Duration(asked))
	case state.IsInForce(r, t.Now) && slices.ContainsFunc(state.Approvers(r), isCaller) && state.Granted(r) <= d:
		return nil // a retried call
	case !state.IsOpen(r, t.Now):
		return errOver
	}

	first, err := s.firstApproval(t, r)
	if err != nil {
		return err
	}
	g := t.View.Config.TemporaryGroups[r.Group]
	if first != nil {
		d = min(d, first.Duration.AsDuration())
	}

	if first != nil && state.SamePerson(first.Approver, by.person()) {
		switch {
		case !isCaller(first.Approver):
			return fault.New(fault.Denied, "an account with your e-mail address has approved already: the second "+
				"approver must be another person")
		case g.NeedsTwo() && d == first.Duration.AsDuration():
			return nil // a retried call
		}
		first = nil // the new approval replaces the same person's earlier one
	}

	err = checkApproval(t, r, by, d)
	if err != nil {
		return err
	}

	r.FirstApproval = first
	if g.NeedsTwo() && first == nil {
		r.FirstApproval, r.Nodes = approvalOf(t, r, by, d), union(r.Nodes, by.nodes)
	} else {
		grant(t, r, by, d)
		webhook.AnnounceOutcome(t, r)
	}

	t.Put(state.PutAccessRequest(r))
	step{action.ApproveAccess, by.actor(), r, ""}.record(t)
	return nil
}

// checkApproval enforces the group's rules.
func checkApproval(t *txn.Tx, r *iapmeshv1.AccessRequest, by user, d time.Duration) error {
	g := t.View.Config.TemporaryGroups[r.Group]
	switch limit := time.Duration(g.Max); {
	case d > limit:
		return fault.New(fault.Conflict, "the group now allows at most %s: grant less time", limit)
	case g.NeedsFactor(&by.Identity, t.Now):
		return fault.New(fault.Denied, "to approve, you need a second factor that is at most %s old: open "+
			"the request's page, and confirm that it is you", phrase.Duration(time.Duration(g.ApproverMFA)))
	}
	return nil
}

// firstApproval returns r's existing approval if it is still valid. In addition to the checks that every node
// can make, the leader checks whether the identity provider has since removed the approver from their group.
func (s *Service) firstApproval(t *txn.Tx, r *iapmeshv1.AccessRequest) (*iapmeshv1.AccessApproval, error) {
	first := t.View.FirstApproval(r.Id, t.Now)
	if first == nil {
		return nil, nil
	}
	switch latest, err := s.cfg.Latest(t.Ctx, first.Approver.GetSubject()); {
	case fault.Is(err, fault.NotFound):
	case err != nil:
		return nil, fault.New(fault.Unavailable, "look up the first approver: %w", err)
	case !t.View.MayAnswer(&latest, r):
		return nil, nil
	}
	return first, nil
}

func approvalOf(t *txn.Tx, r *iapmeshv1.AccessRequest, by user, d time.Duration) *iapmeshv1.AccessApproval {
	a := &iapmeshv1.AccessApproval{Approver: by.person(), At: state.Stamp(t.Now), Duration: durationpb.New(d)}
	for _, group := range t.View.Config.TemporaryGroups[r.Group].Approvers {
		if t.View.Config.Policy.InGroup(by.Identity.Groups, group) {
			a.Groups = append(a.Groups, group)
		}
	}
	if by.Identity.HasMFA() {
		a.FactorAt = state.Stamp(by.Identity.AuthTime)
	}
	return a
}

// grant turns the request r into a membership that lasts for d. If the user already has an active membership,
// d is added to its end, but the result ends no later than the group's maximum duration from now. r then also
// inherits the list of proxies that vouched for the existing membership. Otherwise, time gained through an
// approval that a proxy forged would survive that proxy's revocation.
func grant(t *txn.Tx, r *iapmeshv1.AccessRequest, by user, d time.Duration) {
	from, nodes := t.Now, []string(nil)
	if held := t.View.Extended(r, t.Now); held != nil {
		from, nodes = state.Time(held.EndsAt), held.Nodes
	}
	limit := time.Duration(t.View.Config.TemporaryGroups[r.Group].Max)
	r.State, r.Approver, r.AnsweredAt = approved, by.person(), state.Stamp(t.Now)
	r.EndsAt = state.Stamp(t.Now.Add(min(from.Sub(t.Now)+d, limit)))
	r.Nodes = union(r.Nodes, by.nodes, nodes)
	if d < r.Duration.AsDuration() {
		r.Granted = durationpb.New(d)
	}
}

func union(lists ...[]string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(lists...))))
}
