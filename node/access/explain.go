package access

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Explanation describes why a request was allowed or refused.
type Explanation struct {
	// Headline is a one-line summary, such as "ana@example.com was denied access to billing: not in the group
	// finance".
	Headline string `json:"headline"`
	Request  string `json:"request"` // such as "GET billing.example.com/invoices"
	Allowed  bool   `json:"allowed"` // according to the record
	Cause    Cause  `json:"cause"`
	Again    Answer `json:"again"` // result with the policies and groups of that time
	Today    Answer `json:"today"` // result with the current policies and last known groups
	// Rules are the route's policies at the time. The first rule decided the request or came closest to
	// allowing it. Rules is empty if the policies or the user's groups are no longer known.
	Rules  []Rule   `json:"rules,omitempty"`
	Advice []string `json:"advice,omitempty"` // suggested next steps
	Facts  []Fact   `json:"facts"`            // what was known about the user and the node
	Notes  []string `json:"notes,omitempty"`  // missing information or reasons for doubt
	Record Record   `json:"record"`           // the decision record
	Others []Record `json:"others,omitempty"` // other records with the same request ID
	// Recorded is true if the request has a session recording, which owners can read with "iapmesh export
	// recording".
	Recorded bool `json:"recorded,omitempty"`
}

// Cause identifies what determined the response to a request.
type Cause string

// Possible values of Cause.
const (
	ByPolicy        Cause = "policy"         // a policy allowed or denied it, or none allowed it
	BySpelling      Cause = "spelling"       // the application may interpret the path as a denied path
	ByStaleView     Cause = "stale"          // the node's view was too old
	ByOtherProvider Cause = "other_provider" // the route does not accept the user's identity provider
	ByOtherOrigin   Cause = "cross_origin"   // the request came from another website
	ByNoSession     Cause = "no_session"     // the session or token was missing or invalid
	ByRevocation    Cause = "revoked"        // the session was revoked
	ByBlock         Cause = "blocked"        // an administrator has blocked the user
	BySignIn        Cause = "sign_in"        // the request was part of a sign-in or sign-out
	ByNoRoute       Cause = "no_route"       // no route matches the address
	ByForgery       Cause = "forged"         // the node is not allowed to write such a record
	ByOther         Cause = "other"          // see the reason in the record
)

// Answer is the result of re-evaluating a request.
type Answer struct {
	Result Result `json:"result"`
	Text   string `json:"text"` // one or two sentences
}

// Result describes how a re-evaluated decision compares with the recorded decision.
type Result string

// Possible values of Result.
const (
	Same      Result = "same"
	Different Result = "different"
	Unknown   Result = "unknown"   // required information is no longer available
	NoPolicy  Result = "no_policy" // no policy was involved, so there is nothing to re-evaluate
)

// Rule is the result of evaluating one policy against a request.
type Rule struct {
	Policy     string      `json:"policy"` // policy ID
	Deny       bool        `json:"deny"`
	Applies    bool        `json:"applies"`
	Why        string      `json:"why"` // such as "not in the group finance"
	Conditions []Condition `json:"conditions,omitempty"`
}

// Condition is one requirement of a policy.
type Condition struct {
	Asks string `json:"asks"` // such as "in group okta/finance"
	Had  string `json:"had"`  // such as "groups okta/eng, okta/oncall"
	Met  bool   `json:"met"`
}

// Fact is a name-value pair that describes the request, its user or its node.
type Fact struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// maxOfRequest limits how many records are read for one request. A request has at most four unless a node
// forges more.
const maxOfRequest = 100

// maxReadings limits how many recording-access records are skipped while searching for a request's own
// records.
const maxReadings = 5000

// searchRequest returns the records of a request. It omits the records of who has read the request's
// recording, which share its ID and can be numerous.
func (m *Mesh) searchRequest(ctx context.Context, id string) (*Found, error) {
	isReading := func(r Record) bool { return r.IsReading() }
	found, err := m.Search(ctx, &iapmeshv1.QueryRequest{RequestId: id, Limit: maxOfRequest})
	if err == nil && found.Matches > maxOfRequest && slices.ContainsFunc(found.Records, isReading) {
		found, err = m.Search(ctx, &iapmeshv1.QueryRequest{RequestId: id, Limit: maxOfRequest + maxReadings})
	}
	if err != nil {
		return nil, err
	}
	all := len(found.Records)
	found.Records = slices.DeleteFunc(found.Records, isReading)
	found.Matches -= uint64(all - len(found.Records))
	found.Records = found.Records[max(0, len(found.Records)-maxOfRequest):]
	return found, nil
}

// Explain finds a request in the audit log and re-evaluates it. id is the request ID or a prefix of at least
// audit.ShortID characters. It returns NotFound if there is no record, and Conflict if the prefix matches
// several IDs.
func (m *Mesh) Explain(ctx context.Context, id string) (*Explanation, error) {
	id = strings.ToLower(strings.TrimSpace(id))
	if len(id) < audit.ShortID {
		return nil, fault.New(fault.Invalid, "request ID %q: specify at least the first %d characters", id,
			audit.ShortID)
	}

	p, err := m.load(ctx)
	if err != nil {
		return nil, err
	}

	found, err := m.searchRequest(ctx, id)
	if err != nil {
		return nil, err
	}
	records, err := ofOneRequest(id, found)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(records, func(r Record) bool {
		return r.Kind == audit.KindAdmin && strings.HasPrefix(r.Detail["action"], "access.")
	}) {
		return nil, fault.New(fault.NotFound, "%.64s is a request for a temporary group: run \"iapmesh query "+
			"audit --membership %s\" to see its history", records[0].RequestID, shell.Quote(records[0].RequestID))
	}

	x := &explainer{mesh: m, current: p, Explanation: &Explanation{Notes: found.Missing}}
	if found.Matches > maxOfRequest {
		x.note("%d records have this request ID, and only the newest %d were read. A node has fabricated records.",
			found.Matches, maxOfRequest)
	}

	x.choose(records)
	if x.Record.Kind == audit.KindAdmin && x.Record.Detail["action"] == "connection.end" {
		return nil, fault.New(fault.NotFound, "an administrator asked to end connection %.64s, but the record "+
			"of its start was not found. %s", id, cmp.Or(strings.Join(found.Missing, " "), "It may arrive later."))
	}

	x.describe()
	if err := x.decideAgain(ctx); err != nil {
		return nil, err
	}
	x.addFacts()
	x.addMemberships(ctx)
	x.findRecording(ctx)
	return x.Explanation, nil
}

// findRecording checks whether the request has a session recording. It needs a separate search, because other
// searches omit events.
func (x *explainer) findRecording(ctx context.Context) {
	if !x.Allowed || x.Record.Kind != audit.KindDecision {
		return
	}
	id := x.Record.RequestID
	found, err := x.mesh.Search(ctx, &iapmeshv1.QueryRequest{RequestId: id, Kind: "event", Limit: 1})
	if x.Recorded = err == nil && len(found.Records) > 0 && found.Records[0].IsEvent(); x.Recorded {
		x.Facts = append(x.Facts, Fact{"Recording", `owners can read it with "iapmesh export recording"`})
	}
}

// ofOneRequest returns the records of the single request that id identifies.
func ofOneRequest(id string, found *Found) ([]Record, error) {
	var ids []string
	for _, r := range found.Records {
		ids = append(ids, r.RequestID)
	}
	switch ids = sorted(ids); {
	case slices.Contains(ids, id): // prefer an exact match: a node may have forged a longer ID
		return slices.DeleteFunc(found.Records, func(r Record) bool { return r.RequestID != id }), nil
	case len(ids) == 1:
		return found.Records, nil
	case len(ids) > 1:
		return nil, fault.New(fault.Conflict, "%d request IDs begin with %.64q: specify one, such as "+
			"%.64q or %.64q", len(ids), id, ids[0], ids[1])
	case len(found.Missing) > 0:
		return nil, fault.New(fault.Unavailable, "no record with request ID %.64q was found. %s", id,
			strings.Join(found.Missing, " "))
	}
	return nil, fault.New(fault.NotFound, "no record has the request ID %.64q", id)
}

// explainer builds an Explanation.
type explainer struct {
	*Explanation
	mesh    *Mesh
	current *meshInfo
	user    *user  // the request's user; nil if not looked up
	since   string // when the configuration was in force; empty if unknown
}

func (x *explainer) note(format string, args ...any) {
	x.Notes = append(x.Notes, fmt.Sprintf(format, args...))
}

// choose selects the record that determined the response. A request that is forwarded to another region is
// evaluated by both proxies, and either can refuse it. A gateway connection is evaluated again once its
// account is known. The other records are never hidden, because any compromised proxy can add a record with
// the same ID.
func (x *explainer) choose(records []Record) {
	rank := func(r Record) (n int) {
		for _, worse := range []bool{r.Kind == audit.KindForged, r.Decision == "", x.current.suspect(r.Node),
			r.Decision != audit.Deny, r.Detail["account"] == ""} {
			n *= 2
			if worse {
				n++
			}
		}
		return n
	}
	x.Record = slices.MinFunc(records, func(a, b Record) int { return cmp.Compare(rank(a), rank(b)) })
	x.Others = slices.DeleteFunc(records, func(r Record) bool { return r.ID == x.Record.ID })

	noted := map[string]bool{x.Record.Node: true}
	for _, r := range x.Others {
		same := r.Kind == x.Record.Kind && r.Decision == x.Record.Decision &&
			r.Actor.Subject == x.Record.Actor.Subject &&
			r.Method+r.Host+r.Path == x.Record.Method+x.Record.Host+x.Record.Path
		if r.Decision != "" && !same && !noted[r.Node] {
			noted[r.Node] = true
			x.note("%s has another record with this request ID: %s %s %s. This is normal only if the request was "+
				"forwarded to another region.",
				x.nodeName(r.Node), short(r.Decision), whoIs(&r.Record), requestText(&r.Record))
		}
	}

	// Look for the outcome among the other records, because a connection's outcome record refers to its first
	// decision rather than to the decision about its account.
	for _, r := range x.Others {
		if r.Kind == audit.KindOutcome && r.Node == x.Record.Node && r.Reason != "" &&
			x.Record.Decision == audit.Allow && x.Record.Detail["account"] != "" && x.outcome() == nil {
			if cause := r.Cause(); cause == diag.CauseEndedByAdmin || cause == diag.CauseIdleTimeout {
				x.note("Later, the connection was %s", short(r.Reason))
			} else {
				x.note("The account was allowed, but then the connection was closed: %s", short(r.Reason))
			}
		}
	}

	x.noteIdleTimeoutElsewhere()
	if x.current.suspect(x.Record.Node) {
		x.note("%s wrote this record and is now revoked or quarantined. If that node was compromised, the "+
			"record may be forged.", x.nodeName(x.Record.Node))
	}
}

// noteIdleTimeoutElsewhere adds a note if a relayed connection timed out. Only the node next to the server
// records the idle timeout.
func (x *explainer) noteIdleTimeoutElsewhere() {
	for _, r := range x.Others {
		if r.Kind == audit.KindOutcome && r.Node != x.Record.Node && r.Cause() == diag.CauseIdleTimeout {
			x.note("%s recorded that the connection was %s", x.nodeName(r.Node), short(r.Reason))
			return
		}
	}
}

func (x *explainer) nodeName(id string) string {
	return cmp.Or(x.current.node(id).GetName(), short(id))
}

func whoIs(r *audit.Record) string {
	return short(cmp.Or(r.Actor.Email, r.Actor.Subject, "An unauthenticated user"))
}

func requestText(r *audit.Record) string {
	return short(strings.TrimSpace(r.Method+" "+r.Host+r.Path) + OperationText(r))
}

// causeOf maps the cause in an audit record to one of the [Cause] constants.
func causeOf(r *audit.Record) Cause {
	switch cause := Cause(r.Cause()); {
	case r.Kind == audit.KindForged:
		return ByForgery
	case r.Kind == audit.KindSignIn && cause == ByBlock:
		return ByBlock
	case r.Kind == audit.KindSignIn, r.Kind == audit.KindSignOut:
		return BySignIn
	case r.Kind != audit.KindDecision, r.Detail[audit.DetailLoginCheck] != "":
		return ByOther
	case r.Decision == audit.Allow:
		return ByPolicy
	case slices.Contains([]Cause{ByPolicy, BySpelling, ByStaleView, ByOtherProvider, ByOtherOrigin,
		ByRevocation, ByNoSession, ByNoRoute}, cause):
		return cause
	}
	return ByOther
}

// describe fills in the explanation from the record alone. If re-evaluation later reaches the same decision,
// the headline is replaced with a more detailed one.
func (x *explainer) describe() {
	r := &x.Record.Record
	x.Request, x.Allowed, x.Cause = requestText(r), r.Decision == audit.Allow, causeOf(r)
	who, what, reason := whoIs(r), short(cmp.Or(r.Route, r.Host)), short(r.Reason)
	advise := func(texts ...string) { x.Advice = texts }

	switch x.Cause {
	case ByForgery:
		x.Allowed = false
		x.Headline = fmt.Sprintf("The record of this request is forged: %s", short(r.Detail["doubt"]))
		advise(x.nodeName(r.Node) + " may be compromised. Verify all records: iapmesh verify audit")
	case ByBlock:
		x.Headline = who + " cannot sign in: an administrator has blocked this user"
		advise("Run \"iapmesh get revocations\" to see who blocked the user and why, or \"iapmesh unblock " +
			"user\" to lift the block.")
	case BySignIn:
		x.Headline = signInHeadline(r)
	case ByStaleView:
		x.Headline = fmt.Sprintf("%s could not access %s: the view on %s was stale", who, what, x.nodeName(r.Node))
		advise("The node had lost contact with the leader. Run \"iapmesh status\" to see whether it has "+
			"reconnected.",
			"The route's max_staleness and on_stale control how long a disconnected node keeps serving it.")
	case ByOtherProvider:
		provider, _, _ := strings.Cut(r.Actor.Subject, "/")
		x.Headline = fmt.Sprintf("%s was denied access to %s: signed in with %s, which the route does not accept",
			who, what, short(provider))
		advise("The user must sign in with one of the route's identity_providers.")
	case ByRevocation:
		x.describeRevocation(what)
	case ByNoSession:
		x.Headline = "A user could not access " + what + ": " + notSignedIn
		if _, why, ok := strings.Cut(reason, ": "); ok {
			x.Headline += " (" + why + ")"
		}
		advise("The user must sign in. A program needs a new token.")
	case ByNoRoute:
		x.Headline = "No route matches " + short(r.Host+r.Path)
		advise("\"iapmesh get routes\" lists the addresses.")
	case ByOtherOrigin:
		x.Headline = fmt.Sprintf("A request from %s to %s was refused: %s", who, what, reason)
		advise("If you trust that website to send requests on behalf of users, add it to the route's " +
			"trusted_origins.")
	case BySpelling:
		advise("If the application distinguishes the two paths, set exact_paths for the route.")
		fallthrough
	case ByPolicy, ByOther:
		x.headline(reason)
	}
}

// describeRevocation explains why a revoked session could not access a target.
func (x *explainer) describeRevocation(target string) {
	const list = "\"iapmesh get revocations\" lists revocations and blocks."
	facts := auditfacts.Of(&x.Record.Record)
	x.Headline = short(cmp.Or(facts.Email, facts.Subject, "A user")) + " could not access " + target

	if blocked := x.Record.Detail[auditfacts.DetailBlocked]; blocked != "" {
		x.Headline += ": the " + short(blocked) + " is blocked"
		x.Advice = []string{"The request had a session from before the block. " + list}
		return
	}
	x.Headline += ": their session was revoked"
	x.Advice = []string{"The user can sign in again unless they are blocked. " + list}
}

func signInHeadline(r *audit.Record) string {
	who := short(cmp.Or(r.Actor.Email, r.Actor.Subject, "Somebody"))
	pastTense, verb := "signed in", "sign in"
	if r.Kind == audit.KindSignOut {
		pastTense, verb = "signed out", "sign out"
	}
	if r.Decision == audit.Allow {
		return who + " " + pastTense
	}
	return fmt.Sprintf("%s could not %s: %s", who, verb, short(r.Reason))
}

// headline sets the headline, which states who was allowed or refused and why.
func (x *explainer) headline(why string) {
	r := &x.Record.Record
	who, what := whoIs(r), short(cmp.Or(r.Route, r.Host)+OperationText(r))

	switch {
	case r.Decision == "":
		x.Headline = "The decision record for this request is missing"
	case r.Detail[audit.DetailLoginCheck] != "":
		x.Headline = fmt.Sprintf("%s checked the mesh's login for %s", short(cmp.Or(r.Detail["by"],
			x.nodeName(r.Node))), what)
		if end := x.outcome(); end != nil && end.Reason != "" {
			x.Headline += ": " + short(end.Reason)
		}
	case r.Detail["action"] == "console.sign_in" && r.Decision == audit.Deny:
		x.Headline = fmt.Sprintf("%s could not sign in to the console: %s", who, why)
	case x.Cause == ByOther:
		x.Headline = fmt.Sprintf("%s was refused: %s", x.Request, why)
	case !x.Allowed:
		x.Headline = fmt.Sprintf("%s was denied access to %s: %s", who, what, why)
	default:
		x.Headline = fmt.Sprintf("%s was allowed to access %s: %s", who, what, why)
		switch end := x.outcome(); {
		case end == nil || end.Reason == "":
		case end.Cause() == diag.CauseIdleTimeout:
			x.note("Later, the connection was %s", short(end.Reason))
		default:
			x.Headline = fmt.Sprintf("%s was allowed to access %s, but the request failed: %s", who, what,
				short(end.Reason))
		}
	}
}

// outcome returns the separate record of how the request ended, or nil if there is none.
func (x *explainer) outcome() *Record {
	for i, r := range x.Others {
		if r.Kind == audit.KindOutcome && r.DecisionID.String() == x.Record.ID {
			return &x.Others[i]
		}
	}
	return nil
}

func (x *explainer) addFacts() {
	r := &x.Record.Record
	add := func(name, value string) {
		if value != "" {
			x.Facts = append(x.Facts, Fact{name, short(value)})
		}
	}

	add("E-mail", r.Actor.Email)
	add("Account", r.Actor.Subject)
	if x.user != nil && r.Actor.Subject != "" {
		add("Groups", x.user.groupsText())
		add("Signed in", x.user.signInText())
	}

	recorded := asRecorded(identity.Identity{}, r)
	add("ACR", strings.Join(recorded.ACR, " "))
	if d := recorded.Device; d != nil {
		add("Device", d.Name()+", serial number "+d.Serial)
	}
	add("Address", r.SourceIP)
	add("Session", r.Actor.SessionID)

	by := x.nodeName(r.Node) + " in " + r.Region
	switch {
	case r.ViewAgeMS < 0:
		by += ", which did not know when it had last synced with the leader"
	case r.ViewAgeMS > 0:
		by += fmt.Sprintf(", which had synced with the leader %s earlier", viewAge(r))
	}
	add("Decided by", by)

	add("Recorded reason", r.Reason)
	if end := cmp.Or(x.outcome(), &x.Record); end.Status != 0 {
		add("Status", fmt.Sprint(end.Status))
	}
	if r.Manifest != "" {
		add("Configuration", fmt.Sprintf("%.8s%s", r.Manifest, x.since))
	}
	add("Request", r.RequestID)
	add("Record", x.Record.ID)
}
