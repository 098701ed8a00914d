// Package auditfacts extracts the facts from an audit record: who acted, on whom, from where, under which
// keys, on which route, and with what result.
//
// Records keep these facts in different places. A request has them in top-level fields, and a join or a block
// in its details. [Of] handles all of these, so that searches, the index and exports agree. It accepts stored
// records of every release, and never modifies them.
//
// The search index stores what Of returns. If the result changes for a stored record, increment termsVersion
// in package audit/collect.
package auditfacts

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
)

// Result describes how the recorded action ended.
type Result string

// The values of Result.
const (
	Unknown   Result = ""          // forged, of an unknown kind, or the outcome of a denied request
	Succeeded Result = "succeeded" // includes an allowed request whose outcome has a separate record
	Failed    Result = "failed"    // allowed but cut off or answered with a 5xx status, or a gap in the log
	Refused   Result = "refused"
)

// Facts holds the information extracted from one record. A field is zero if the record does not provide it.
type Facts struct {
	// Subject and Email name who acted: a user, "service/NAME", "admin/NAME", "node/ID", "key/ID" or "leader".
	Subject, Email string
	// Target is the subject that the action affected, such as a blocked user or a revoked administrator.
	Target       string
	TargetEmails []string // the target's addresses; a block can cover several

	Session       string // the actor's session
	TargetSession string // the session that was revoked
	Device        string // the actor's or the revoked device, as lowercase AUTHORITY/ID

	// Source is the actor's IP address. It is a single address, except that aggregated refusals use an IPv6
	// /64.
	Source netip.Prefix

	ServingKey string   // the provisioning key of the node that served the request
	MintingKey string   // the provisioning key of the node that minted the session, or the service key
	CallerKey  string   // the key that the caller presented: in a join, or in a service's call
	TargetKeys []string // the keys that a change names
	IssuedName string   // the name of the key that this record issues

	Route         string   // the route of the request or connection
	ChangedRoutes []string // routes that an apply created, updated, deleted or adopted

	// Action is the name of a control plane action, such as "key.revoke". For other records, it is the record's
	// kind, such as "join" or "decision", or "event" for an event.
	Action string
	// Change is true if the control plane changed the mesh. Sign-ins, sign-outs, reads, refusals and the
	// confirmation that a change is in force are not changes.
	Change bool

	Decision string // audit.Allow or audit.Deny; empty for outcomes and for most changes
	Result   Result
	Reason   string // why it was refused or failed, or the reason that an administrator gave
	Refusals uint64 // number of refusals represented: 0, 1, or the count in a KindRefusals record

	Lacks Lack // facts that are missing because of an earlier release or a size limit
}

// Of returns the facts of a record of any kind and release. It does not allocate for the record of an allowed
// request.
func Of(r *audit.Record) Facts {
	f := Facts{
		Subject: r.Actor.Subject, Email: r.Actor.Email, Session: r.Actor.SessionID,
		Device: strings.ToLower(r.Detail["device"]), Source: ParseSource(r.SourceIP),
		ServingKey: r.Actor.ProvisioningKey, MintingKey: r.Actor.MintingProvisioningKey,
		Route: r.Route, Action: string(r.Kind), Decision: r.Decision, Result: Succeeded, Reason: r.Reason,
	}
	if f.MintingKey == r.Actor.SigningKID { // a service signs its own tokens
		f.CallerKey = f.MintingKey
	}

	switch r.Kind {
	case audit.KindDecision, audit.KindSignIn, audit.KindSignOut:
		f.readRequest(r)
	case audit.KindOutcome:
		f.readOutcome(r)
	case audit.KindRefusals:
		f.readRefusals(r)
	case audit.KindJoin, audit.KindRotation, audit.KindRevocation, audit.KindAdmin:
		f.readControlPlane(r)
	case audit.KindGap:
		f.Result = Failed
		if r.Gap != nil {
			f.Reason = r.Gap.Reason
		}
	case audit.KindGroups, audit.KindRun:
	default: // nothing is derived from the details of a forged record
		f.Result = Unknown
		return f
	}

	if f.Decision == audit.Deny {
		f.Result, f.Refusals = Refused, max(f.Refusals, 1)
	}
	return f
}

func (f *Facts) readRequest(r *audit.Record) {
	if r.Status >= 500 {
		f.Result = Failed
	}
	if r.Decision != audit.Deny || f.Subject != "" {
		return
	}

	details := audit.Complete(r).Detail
	f.Subject, f.CallerKey = details[audit.DetailCaller], details[audit.DetailKey]
	if f.Subject == "" && f.CallerKey != "" {
		f.Lacks |= LacksService
	}
}

func (f *Facts) readOutcome(r *audit.Record) {
	if r.IsEvent() {
		f.Action = string(KindEvent)
		if r.SourceIP == "" {
			f.Lacks |= LacksSource
		}
		return
	}

	old := NeedsDecision(r)
	if old {
		f.Lacks |= LacksActor
	}

	// A denied request has both a decision record and an outcome record. Only the decision yields Refused, so
	// that the refusal counts once. An outcome from an older release does not say whether a 4xx status came
	// from the proxy or the application.
	switch {
	case r.Status >= 500 || r.Reason != "":
		f.Result = Failed
	case r.Detail[DetailDenied] != "", old && r.Status >= 400:
		f.Result = Unknown
	}
}

func (f *Facts) readRefusals(r *audit.Record) {
	if CountsSignIns(r) {
		f.Reason = ReasonSignIn
		return
	}

	f.Decision, f.Subject = audit.Deny, cmp.Or(f.Subject, r.Detail[audit.DetailCaller])
	f.CallerKey = cmp.Or(r.Detail[audit.DetailKey], joinKey(f.Subject))
	if action := r.Detail["action"]; action != "" {
		f.Action = action
	}
	if r.Refusals == nil {
		return
	}

	f.Refusals = r.Refusals.Count
	if f.Reason == "" {
		f.Reason = r.Refusals.Reason
	}
	if countMayRepeat(r) {
		f.Lacks |= LacksExactCount
	}
}

// CountsSignIns reports whether a record counts redirects to sign in, rather than refusals.
func CountsSignIns(r *audit.Record) bool {
	return r.Kind == audit.KindRefusals && r.Decision == "" && r.Refusals != nil &&
		r.Refusals.Reason == ReasonSignIn
}

// IsLiteral reports whether all facts of an encoded record appear verbatim in its JSON, so that a search can
// match them without decoding it. That is true of allowed requests and their outcomes and events, which make
// up most of a log.
func IsLiteral(body []byte) bool {
	switch {
	case bytes.HasPrefix(body, []byte(`{"kind":"decision"`)):
		return !bytes.Contains(body, []byte(`"deny"`))
	case bytes.HasPrefix(body, []byte(`{"kind":"outcome"`)):
		return bytes.Contains(body, []byte(`"actor":`))
	}
	return false
}

// Keys appends the IDs of all keys that the record names, each once.
func (f *Facts) Keys(to []string) []string {
	return appendDistinct(appendDistinct(to, f.ServingKey, f.MintingKey, f.CallerKey), f.TargetKeys...)
}

// appendDistinct appends the values that are not empty, and not in the list yet.
func appendDistinct(list []string, values ...string) []string {
	for _, value := range values {
		if value != "" && !slices.Contains(list, value) {
			list = append(list, value)
		}
	}
	return list
}

// ParseSource parses an IP address or a CIDR network. It returns an invalid prefix if text is neither.
func ParseSource(text string) netip.Prefix {
	if text == "" {
		return netip.Prefix{}
	}
	if ip, err := netip.ParseAddr(text); err == nil {
		ip = ip.Unmap().WithZone("")
		return netip.PrefixFrom(ip, ip.BitLen())
	}

	network, _ := netip.ParsePrefix(text)
	return network.Masked()
}
