package audit

import (
	"cmp"
	"encoding/json"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// MaxBody is the maximum size of an encoded record in bytes. Clip truncates any record to fit.
const MaxBody = 64 << 10

// ShortID is the minimum length of a request ID or session ID prefix that can be used in a search.
const ShortID = 8

// Kind identifies the type of a record.
type Kind string

// The kinds of records. Each kind must have a case in WhoWrites.
const (
	KindDecision Kind = "decision" // a request was allowed or denied, or answered by the proxy itself
	// KindOutcome records how a request ended: its status, bytes and latency. DecisionID refers to the
	// request's decision. A short request has no outcome record if its decision includes the outcome (see
	// HasOutcome). Events also have this kind (see IsEvent).
	KindOutcome    Kind = "outcome"
	KindSignIn     Kind = "sign_in"    // a session started, or a sign-in failed
	KindSignOut    Kind = "sign_out"   // a user ended their session
	KindGroups     Kind = "groups"     // a user's groups, recorded at sign-in and when they change
	KindJoin       Kind = "join"       // a node requested to join; Detail holds the key and the result
	KindRotation   Kind = "rotation"   // a provisioning, signing or CA key changed state
	KindRevocation Kind = "revocation" // something was revoked
	KindAdmin      Kind = "admin"      // an administrative API call
	KindGap        Kind = "gap"        // records were dropped; Gap counts them
	// KindRefusals counts the unauthenticated requests from one source that were refused in one minute,
	// excluding requests that have their own record. The count is in Record.Refusals. With the reason
	// "sign_in_required", it counts redirects to sign in instead, which are not refusals.
	KindRefusals Kind = "refusals"
	KindRun      Kind = "run"    // a run's first record; Detail holds the previous run's ID, size and root
	KindForged   Kind = "forged" // set by Writer.Read on a record that its node is not allowed to write
)

// The values of Record.Decision.
const (
	Allow = "allow"
	Deny  = "deny"
)

// Record is an audit record, and one leaf of a node's Merkle tree. It states who requested what, the
// decision, and the policies and view that the decision was based on. Zero fields are omitted from its JSON.
// On export, the fields map to OCSF API Activity (class 6003).
type Record struct {
	Kind      Kind      `json:"kind"`
	Time      time.Time `json:"time"`
	RequestID string    `json:"request_id,omitempty"`
	TraceID   string    `json:"trace_id,omitempty"`

	Route    string `json:"route,omitempty"`
	Method   string `json:"method,omitempty"`
	Host     string `json:"host,omitempty"`
	Path     string `json:"path,omitempty"`
	SourceIP string `json:"source_ip,omitempty"`
	// Destination is the upstream, the application's address, or the ingress that requested the decision.
	Destination string `json:"destination,omitempty"`
	Actor       Actor  `json:"actor,omitzero"`

	Decision  string   `json:"decision,omitempty"` // Allow or Deny
	Reason    string   `json:"reason,omitempty"`
	Policies  []string `json:"policies,omitempty"`    // IDs of the policies that determined the decision
	Manifest  string   `json:"manifest,omitempty"`    // hex SHA-256 of the configuration in effect
	Revision  Revision `json:"revision,omitzero"`     // revision of the view used, or of a committed change
	ViewAgeMS int64    `json:"view_age_ms,omitempty"` // age of the view used for the decision
	Node      string   `json:"node,omitempty"`
	Region    string   `json:"region,omitempty"`

	Status     int     `json:"status,omitempty"`
	BytesIn    int64   `json:"bytes_in,omitempty"`
	BytesOut   int64   `json:"bytes_out,omitempty"`
	DurationMS float64 `json:"duration_ms,omitempty"`
	// UpstreamReceipt is the application's own report of what it did, if it provides one.
	UpstreamReceipt string `json:"upstream_receipt,omitempty"`
	DecisionID      ID     `json:"decision_id,omitzero"` // in an outcome, the ID of the request's decision

	Gap      *Span `json:"gap,omitempty"`
	Refusals *Span `json:"refusals,omitempty"`
	// Detail holds additional fields for joins, rotations, admin calls, runs and events.
	Detail map[string]string `json:"detail,omitempty"`

	// SetContent sets both ContentHash and Content. Only AppendWithContent encodes Content, so that it is not
	// disclosed by accident.
	ContentHash string   `json:"content_sha256,omitempty"`
	Content     *Content `json:"-"`
}

// Actor identifies who a record is about, and the keys that established that identity.
type Actor struct {
	Subject   string `json:"subject,omitempty"` // <idp>/<subject>
	Email     string `json:"email,omitempty"`
	SessionID string `json:"session_id,omitempty"`
	// ProvisioningKey is the key with which the serving node joined.
	ProvisioningKey string `json:"provisioning_key,omitempty"`
	// MintingProvisioningKey is the key with which MintingNode, the node that issued the session, joined.
	MintingProvisioningKey string `json:"minting_provisioning_key,omitempty"`
	MintingNode            string `json:"minting_node,omitempty"`
	SigningKID             string `json:"signing_kid,omitempty"` // ID of the key that signed the session

	// Groups lists all of the user's groups in a KindGroups record. In a denial, it lists only the groups that
	// policies refer to, followed by "…+N" if there are N others.
	Groups     []string  `json:"groups,omitempty"`
	SignedInAt time.Time `json:"signed_in_at,omitzero"`
	CheckedAt  time.Time `json:"checked_at,omitzero"` // time of the last check with the identity provider
}

// Span counts events that have no record of their own. From and To are the times of the first and last event.
type Span struct {
	Count  uint64    `json:"count"`
	Reason string    `json:"reason,omitempty"`
	From   time.Time `json:"from,omitzero"`
	To     time.Time `json:"to,omitzero"`
	Route  string    `json:"route,omitempty"`
}

// Revision is a revision.Revision that is encoded in JSON as a string, in the format of
// revision.Revision.Exact.
type Revision revision.Revision

// IsZero reports whether r is the zero revision.
func (r Revision) IsZero() bool { return r == Revision{} }

func (r Revision) String() string { return revision.Revision(r).String() }

// MarshalText encodes the revision in its exact, machine-readable form.
func (r Revision) MarshalText() ([]byte, error) { return revision.Revision(r).AppendExact(nil), nil }

// UnmarshalText parses the output of MarshalText.
func (r *Revision) UnmarshalText(b []byte) error {
	v, err := revision.Parse(string(b))
	*r = Revision(v)
	return err
}

// Decode parses the body of a record frame. It ignores unknown fields, so that an older reader can read a
// newer node's audit log. Verification always uses the raw bytes, never the decoded record.
func Decode(body []byte) (Record, error) {
	if len(body) > MaxBody {
		return Record{}, fault.New(fault.Invalid, "audit record: too long (%d bytes; the limit is %d)", len(body),
			MaxBody)
	}

	leaf, salt, text := cutContent(body)
	r, ok := decodePlain(leaf)
	if !ok {
		var slow Record // a separate variable, so that r does not escape to the heap
		if err := json.Unmarshal(leaf, &slow); err != nil {
			return Record{}, fault.New(fault.Invalid, "audit record: %w", err)
		}
		r = slow
	}

	r.Content = decodeContent(salt, text)
	return r, nil
}

// DetailLoginCheck is the detail key that marks a test login, in which a proxy checks that it can log in to a
// server without acting for a user. Its value says who started the check: "doctor" or "mesh".
const DetailLoginCheck = "login_check"

// DetailLogin has the value LoginPending in a decision that allows an SSH or database account, because the
// server can still reject the login. If the server accepts it, the connection's next event, or else its
// outcome, confirms the login (see ConfirmsLogin). Release 0.8 and earlier wrote neither.
const (
	DetailLogin  = "login"
	LoginPending = "pending"
)

// ConfirmsLogin reports whether the record proves that a server accepted a login to the account in its
// details. Policies then lists the policies that allowed the account at the time of the record.
func (r *Record) ConfirmsLogin() bool { return r.Kind == KindOutcome && len(r.Policies) > 0 }

// Detail keys with which a proxy describes a refused token whose signature was valid. The subject is not in
// Record.Actor, because the caller was not authenticated and must not use the spool space reserved for users.
const (
	DetailKey    = "key"    // the ID of the service key that signed the token
	DetailCaller = "caller" // the token's verified subject, such as "service/ci"
)

// HasOutcome reports whether the record is a decision that also includes the request's outcome.
func (r *Record) HasOutcome() bool { return r.Kind == KindDecision && r.DurationMS != 0 }

// Privileged reports whether the record may use a spool's reserved space. This is true for gap, run and
// revocation records, and for denials of an authenticated user.
func (r *Record) Privileged() bool {
	switch r.Kind {
	case KindGap, KindRun, KindRevocation:
		return true
	}
	return r.Decision == Deny && r.Actor.Subject != "" // unauthenticated clients must not fill the reserve
}

// Cause returns a code for why a request was denied or cut off, such as "policy" or "idle_timeout", or "" if
// it was neither.
func (r *Record) Cause() string {
	if !r.hasCause() {
		return ""
	}

	cause := r.Detail[diag.DetailCause]
	if cause == "" {
		cause = Complete(r).Detail[diag.DetailCause]
	}
	return cmp.Or(cause, diag.RefusalCause(r.refusalStatus(), nil))
}

// hasCause reports whether the record is about a request that was denied or cut off.
func (r *Record) hasCause() bool {
	return r.Decision == Deny || r.Kind == KindOutcome && r.Reason != ""
}

// refusalStatus returns the HTTP status with which the mesh refused a request. It returns 0 for an outcome,
// whose status may come from the application.
func (r *Record) refusalStatus() int {
	if r.Kind == KindOutcome {
		return 0
	}
	return r.Status
}
