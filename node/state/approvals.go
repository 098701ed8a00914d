package state

import (
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// This file determines who may read and answer a request for a temporary group, and who has approved it.

// maxNameLen is the maximum length, in characters, of an email address or name in a request.
const maxNameLen = 256

// firstApprovalFor is how long the first of two approvals stays valid. It must not exceed the time for which
// a revocation of the approver is retained.
const firstApprovalFor = keyring.MaxSession

// PersonOf converts a user's identity to the form stored in an access request.
func PersonOf(who *identity.Identity) *iapmeshv1.AccessPerson {
	cut := func(text string) string {
		runes := []rune(text)
		return string(runes[:min(len(runes), maxNameLen)])
	}
	return &iapmeshv1.AccessPerson{Subject: who.Subject, Email: cut(who.Email), Name: cut(who.Name),
		UnverifiedEmail: cut(who.UnverifiedEmail)}
}

// SamePerson reports whether a and b are the same account or share an email address. The comparison ignores
// letter case, the identity provider and whether the address is verified, so use it only to deny an action.
func SamePerson(a, b *iapmeshv1.AccessPerson) bool {
	for _, one := range []string{a.GetEmail(), a.GetUnverifiedEmail()} {
		for _, other := range []string{b.GetEmail(), b.GetUnverifiedEmail()} {
			// Convert to lower case first, as blocks do. That equates some letters that case folding does not.
			if one != "" && strings.EqualFold(strings.ToLower(one), strings.ToLower(other)) {
				return true
			}
		}
	}
	return a.GetSubject() == b.GetSubject()
}

// Approvers returns the users who approved a request, in order of approval, regardless of its outcome. An
// open or refused request may have the first of two approvers. The approver of an emergency request is its
// requester.
func Approvers(r *iapmeshv1.AccessRequest) (all []*iapmeshv1.AccessPerson) {
	if r.FirstApproval != nil {
		all = append(all, r.FirstApproval.Approver)
	}
	if r.Approver != nil && r.State != iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED {
		all = append(all, r.Approver)
	}
	return all
}

// AnsweredBy returns the user who refused a request or, if it was not refused, its Approvers.
func AnsweredBy(r *iapmeshv1.AccessRequest) []*iapmeshv1.AccessPerson {
	if r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED {
		return []*iapmeshv1.AccessPerson{r.Approver}
	}
	return Approvers(r)
}

// Granted returns the duration for which a request was approved, or zero if it was never approved. The
// group's max can shorten an extension, so use EndsAt to find when a membership ends.
func Granted(r *iapmeshv1.AccessRequest) time.Duration {
	switch {
	case r.Approver == nil || r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		return 0
	case r.Granted != nil:
		return r.Granted.AsDuration()
	}
	return r.Duration.AsDuration()
}

// MayEnd reports whether a user may withdraw a request, or end its membership.
func (v *View) MayEnd(who *identity.Identity, r *iapmeshv1.AccessRequest) bool {
	return who.Subject == r.Requester.GetSubject() || v.Config.MayApprove(who, r.Group)
}

// MayRead reports whether a user may see a request, including its reason. All of the group's requesters may
// see an emergency request, because they are alerted to it.
func (v *View) MayRead(who *identity.Identity, r *iapmeshv1.AccessRequest) bool {
	return v.MayEnd(who, r) || r.SelfApproved && v.Config.MayAsk(who, r.Group)
}

// MayAnswer reports whether a user may approve or refuse a request. Requesters may not answer their own
// requests, even from another account (see SamePerson).
func (v *View) MayAnswer(who *identity.Identity, r *iapmeshv1.AccessRequest) bool {
	return v.Config.MayApprove(who, r.Group) && !SamePerson(PersonOf(who), r.Requester)
}

// FirstApproval returns the existing approval of an open request, or nil if there is none or it is no longer
// valid. It is valid if the approver has not been revoked or blocked since, and the group's current
// configuration would have accepted it.
func (v *View) FirstApproval(id string, now time.Time) *iapmeshv1.AccessApproval {
	r := v.AccessRequest(id)
	a := r.GetFirstApproval()
	if a == nil || !IsOpen(r, now) || now.Sub(Time(a.At)) >= firstApprovalFor {
		return nil
	}
	who := identity.Identity{Subject: a.Approver.GetSubject(), Email: a.Approver.GetEmail(), Groups: a.Groups}
	if a.FactorAt != nil {
		who.AuthTime, who.AMR = Time(a.FactorAt), []string{"mfa"}
	}
	approvedAt := v.requests.byID[id].written // the approval is the only write to an open request
	if !v.MayAnswer(&who, r) || v.Config.TemporaryGroups[r.Group].NeedsFactor(&who, Time(a.At)) ||
		v.Keyring.RevocationOf(&who, "", approvedAt) != nil {
		return nil
	}
	return a
}

// Extended returns the current membership that approving r would extend, or nil if there is none.
//
// An extension includes the original membership's time, so it also depends on that membership's proxies.
func (v *View) Extended(r *iapmeshv1.AccessRequest, now time.Time) (last *iapmeshv1.AccessRequest) {
	for _, held := range v.AccessRequestsOf(r.Requester.GetSubject()) {
		if held.Group == r.Group && IsInForce(held, now) && Time(held.EndsAt).After(Time(last.GetEndsAt())) {
			last = held
		}
	}
	return last
}
