package grants

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// step is an action on an access request, for the audit log.
type step struct {
	action  action.Action
	by      audit.Actor
	request *iapmeshv1.AccessRequest // the request's state after the step
	reason  string
}

// record adds the step's audit record to the transaction.
func (s step) record(t *txn.Tx) {
	r := s.request
	detail := map[string]string{"group": identity.TemporaryPrefix + r.Group,
		"user": r.Requester.GetSubject(), "duration": r.Duration.AsDuration().String()}
	for name, value := range map[string]string{"email": r.Requester.GetEmail(), "reason": s.reason} {
		if value != "" {
			detail[name] = value
		}
	}

	if r.State == approved {
		detail["until"], detail["self_approval"] = phrase.Time(state.Time(r.EndsAt)), txn.YesNo(r.SelfApproved)
		detail["granted"] = state.Granted(r).String()
	}
	switch first := r.FirstApproval; {
	case first == nil || s.action != action.ApproveAccess:
	case r.State == open:
		detail["approval"], detail["granted"] = "1 of 2", first.Duration.AsDuration().String()
	default:
		detail["approval"] = "2 of 2"
		detail["first_approver"] = nameOf(&identity.Identity{Subject: first.Approver.GetSubject(),
			Email: first.Approver.GetEmail()})
	}

	t.RecordWith(s.action, audit.Record{RequestID: r.Id, Actor: s.by, Detail: detail})
}

// Run deletes requests that are no longer valid or that ended long ago. It acts only while this node is the
// leader.
func (s *Service) Run(ctx context.Context) error {
	w := s.cfg.Writer
	results := retrylog.NewTasks(w.Logger)
	for range wait.ChangesAndTicks(ctx, w.Source.Changed, time.Second) {
		results.Result(ctx, "delete access requests", s.sweep(ctx))

		var err error
		if term, _ := w.Leading(); term != 0 {
			err = s.operations.Finish(ctx)
		}
		results.Result(ctx, "end approved memberships", err)
	}
	return nil
}

// endApproved ends the memberships that a revoked user approved, one per commit.
func (s *Service) endApproved(ctx context.Context, run *operation.Run) error {
	endNext := func(t *txn.Tx, op *iapmeshv1.Operation) (bool, error) {
		next, more := operation.Take(op, 1)
		r, err := read(t, next[0])
		if errors.Is(err, errNoRequest) || err == nil && r.State != approved {
			return more, nil
		}
		if err != nil {
			return false, err
		}

		ended, err := withdraw(t, r, op.By)
		if errors.Is(err, errOver) {
			return more, nil
		}
		for _, e := range ended {
			step{action.WithdrawAccess, txn.Actor(ctx), e, op.Reason}.record(t)
		}
		return more, err
	}

	for run.More() {
		if err := run.Next(ctx, "end the membership", s.cfg.Writer.Act, endNext); err != nil {
			return err
		}
	}
	return nil
}

// OperationWarnings reports memberships that should have ended when their approver was revoked.
func (s *Service) OperationWarnings(ctx context.Context, v *state.View) []*iapmeshv1.Warning {
	return s.operations.Warnings(ctx, v)
}

// due returns the requests to delete, each mapped to the reason why it is no longer valid. The reason is
// empty if the request is merely old.
func due(v *state.View, now time.Time) map[*iapmeshv1.AccessRequest]string {
	all := v.VoidAccessRequests()
	for _, r := range v.AccessRequests() {
		if now.Sub(state.Time(r.EndsAt)) > keptFor {
			all[r] = ""
		}
	}
	return all
}

func (s *Service) sweep(ctx context.Context) error {
	w := s.cfg.Writer
	v := w.Source.Load()
	confirmed := w.Clock.Confirmed()
	if term, _ := w.Leading(); term == 0 || v == nil || w.Moved() || len(due(v, confirmed)) == 0 {
		return nil
	}

	_, err := w.Act(ctx, "delete access requests", func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		for r, why := range due(t.View, confirmed) {
			if t.Writes() == txn.BatchSize {
				break
			}
			early := state.IsOpen(r, confirmed) || state.IsInForce(r, confirmed)

			// Users can trigger their own revocation by signing out at their provider. Keep the request so that the
			// self-approval warning remains.
			if r.SelfApproved && why == state.RequesterRevoked {
				kept := proto.CloneOf(r)
				kept.State, kept.WithdrawnBy = withdrawn, "leader: "+why
				if early {
					kept.EndsAt = state.Stamp(t.Now)
				}
				t.Put(state.PutAccessRequest(kept))
			} else {
				t.Delete(state.PrefixAccessRequest + r.Id)
			}

			if early {
				step{action.EndAccess, audit.Actor{Subject: "leader"}, r, why}.record(t)
			}
		}
		return nil
	})
	return err
}

// Warnings returns one warning for each user and group with a self-approved membership. The warning lasts
// until a day after the membership ends.
func Warnings(v *state.View) (out []*iapmeshv1.Warning) {
	var newest []*iapmeshv1.AccessRequest
	times := map[[2]string]int{}
	for _, r := range v.AccessRequests() {
		if !r.SelfApproved {
			continue
		}
		key := [2]string{r.Group, r.Requester.GetSubject()}
		times[key]++
		if times[key] == 1 {
			newest = append(newest, r)
		}
	}

	for _, r := range newest {
		who, repeatNote := &identity.Identity{Subject: r.Requester.GetSubject(), Email: r.Requester.GetEmail()}, ""
		if n := times[[2]string{r.Group, who.Subject}]; n > 1 {
			repeatNote = fmt.Sprintf(". They did so %d times, and this was the most recent", n)
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL, Subject: r.Group, Since: r.AskedAt,
			Command: "iapmesh get memberships " + r.Id,
			Objects: []string{diag.Membership.Ref(r.Id), diag.User.Ref(who.Subject)},
			Text: fmt.Sprintf("%s approved their own request for %s%s, until %s%s. This warning clears a day later",
				nameOf(who), identity.TemporaryPrefix, r.Group, phrase.Time(state.Time(r.EndsAt)), repeatNote),
		})
	}
	return out
}

// Admin implements MembershipService.
type Admin struct {
	iapmeshv1.UnimplementedMembershipServiceServer
	Tracker *rollout.Tracker
	// Users looks up users' groups. If nil, members who have left the requester groups are not detected.
	Users interface {
		IdentitiesOf(ctx context.Context, subject string) ([]identity.Identity, error)
	}
}

// ListMemberships implements MembershipService.
func (a Admin) ListMemberships(
	ctx context.Context, _ *iapmeshv1.ListMembershipsRequest,
) (*iapmeshv1.ListMembershipsResponse, error) {
	if err := a.Tracker.CatchUp(ctx); err != nil {
		return nil, err
	}
	v, err := a.Tracker.View()
	if err != nil {
		return nil, err
	}

	now := a.Tracker.Now()
	out := &iapmeshv1.ListMembershipsResponse{Requests: v.AccessRequests(), At: state.Stamp(now),
		Inactive: map[string]string{}}
	inForce := slices.DeleteFunc(slices.Clone(out.Requests),
		func(r *iapmeshv1.AccessRequest) bool { return !state.IsInForce(r, now) })

	for _, r := range inForce {
		var known []identity.Identity
		if a.Users != nil {
			// On error, report the membership as active, which is the safe default.
			known, _ = a.Users.IdentitiesOf(ctx, r.Requester.GetSubject())
		}
		if why := v.WhyInactive(r, known...); why != "" {
			out.Inactive[r.Id] = why
		}
	}
	return out, nil
}

// DeleteMembership implements MembershipService.
func (a Admin) DeleteMembership(
	ctx context.Context, req *iapmeshv1.DeleteMembershipRequest,
) (*iapmeshv1.DeleteMembershipResponse, error) {
	reason, err := oneLine(req.Reason)
	if err != nil {
		return nil, err
	}

	var r *iapmeshv1.AccessRequest
	at, err := a.Tracker.Act(ctx, "delete the membership", func(t *txn.Tx) (err error) {
		if r, err = read(t, req.Id); err != nil {
			return err
		}
		ended, err := withdraw(t, r, txn.Caller(ctx))
		// If the membership has already ended, audit the call anyway.
		if err == nil && len(ended) == 0 {
			ended = append(ended, r)
			t.Put(state.PutAccessRequest(r))
		}

		for _, e := range ended {
			step{action.WithdrawAccess, txn.Actor(ctx), e, reason}.record(t)
		}
		receipt.Complete(ctx, &iapmeshv1.DeleteMembershipResponse{Request: r})
		return err
	})
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.DeleteMembershipResponse{Request: r, Rollout: a.Tracker.Rollout(at)}, nil
}
