// Package loginapi defines the JSON responses in which the sign-in host tells the CLI about applications,
// access requests and Kubernetes clusters. Package login has their paths.
package loginapi

import (
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
)

// The states of an AccessRequest.
const (
	RequestOpen      = "open"
	RequestApproved  = "approved" // approved and currently in force
	RequestRefused   = "refused"
	RequestWithdrawn = "withdrawn"
	RequestExpired   = "expired" // not answered in time
	RequestEnded     = "ended"   // approved, but the membership has expired
)

// AnswerApproveFor is the prefix of an answer that approves a request for less time than requested. It is
// followed by a duration.
const AnswerApproveFor = "approve-for-"

// AccessRequest is the JSON representation of a request for a temporary group.
type AccessRequest struct {
	ID           string `json:"id"`
	Group        string `json:"group"`
	State        string `json:"state"`
	Seconds      int64  `json:"duration_seconds"`
	AnsweredBy   string `json:"answered_by,omitempty"`
	SelfApproved bool   `json:"self_approved,omitempty"`
	// Ends is when the request expires if it is still open, and otherwise when the membership ends.
	Ends time.Time `json:"ends"`
	URL  string    `json:"url"` // the request's page, for the requester and approvers

	GrantedSeconds int64  `json:"granted_seconds,omitempty"` // set once the request is approved
	RefusalReason  string `json:"refusal_reason,omitempty"`
	Approvals      int    `json:"approvals,omitempty"` // 2 if two approvals are needed or were given
	// FirstApprover is the first of two approvers. AnsweredBy is the second.
	FirstApprover string `json:"first_approver,omitempty"`
	FirstSeconds  int64  `json:"first_approval_seconds,omitempty"`
	// Inactive explains why an approved request currently grants no access. One possible reason, that the
	// requester is no longer eligible to request the group, is shown only to the requester, because a proxy
	// knows only the groups of the user who is viewing the request.
	Inactive string `json:"inactive,omitempty"`
}

// Approvers returns the names of everyone who has approved the request.
func (a AccessRequest) Approvers() string {
	switch {
	case a.AnsweredBy == "" || a.State == RequestRefused:
		return a.FirstApprover
	case a.FirstApprover == "":
		return a.AnsweredBy
	}
	return a.FirstApprover + " and " + a.AnsweredBy
}

// RequestDetails is the JSON response served at an access request's URL.
type RequestDetails struct {
	AccessRequest
	Requester   string    `json:"requester"` // email address, or the account if there is none
	Account     string    `json:"account"`   // <idp>/<subject>
	Reason      string    `json:"reason"`
	AskedAt     time.Time `json:"asked_at"`
	Description string    `json:"description,omitempty"` // the group's description
	// Extends is the expiry of the existing membership that an approval would extend.
	Extends     time.Time `json:"extends,omitzero"`
	MayAnswer   bool      `json:"may_answer,omitempty"`
	NeedsFactor bool      `json:"needs_second_factor,omitempty"` // the user must complete MFA to approve

	// Opens lists what the group grants access to. It is set only for the group's approvers, and omitted in
	// lists.
	Opens []resource.Opened `json:"opens,omitempty"`
}

// WaitingRequests is the JSON response served at login.PathRequests. It lists the requests that await the
// user's decision.
type WaitingRequests struct {
	Requests []RequestDetails `json:"requests"`          // newest first
	Omitted  int              `json:"omitted,omitempty"` // number of older requests left out
}

// Clusters lists one host for each Kubernetes route, sorted, including the port unless it is 443. Routes that
// have only wildcard hosts are omitted.
type Clusters struct {
	Hosts []string `json:"hosts"`
}
