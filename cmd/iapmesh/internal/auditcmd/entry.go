package auditcmd

import (
	"cmp"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node/access"
)

// entry is one row of a requestTable: the records of a request, a statement and its result, or a single
// record of another kind.
//
// Records do not share an entry merely because their request IDs match. Otherwise, a compromised node could
// hide another node's record behind its own.
type entry struct {
	first  *audit.Record // provides the row's time, user and node
	hops   []*hop        // for a request, one for each proxy that handled it
	result *audit.Record // for a statement

	arrived      time.Time
	printed      bool
	printedStyle cli.Style // the style of the printed answer: success, failure or refusal
}

// maxHops is the number of proxies that handle a request that is forwarded to another region.
const maxHops = 2

// hop holds one proxy's records of a request. A search may find only some of them.
type hop struct {
	node       string
	decisionID string
	decision   *audit.Record
	account    *audit.Record // a gateway's decision about the account of a connection
	outcome    *audit.Record
}

func newEntry(id string, r *audit.Record) *entry {
	e := &entry{first: r, arrived: time.Now()}
	if r.Kind == audit.KindDecision || isOutcome(r) {
		e.hops = []*hop{newHop(id, r)}
	}
	return e
}

func newHop(id string, r *audit.Record) *hop {
	if r.Kind == audit.KindDecision {
		return &hop{node: r.Node, decisionID: id, decision: r}
	}
	return &hop{node: r.Node, outcome: r}
}

func isOutcome(r *audit.Record) bool { return r.Kind == audit.KindOutcome && !r.IsEvent() }

func isResult(r *audit.Record) bool { return r.IsEvent() && r.Detail[audit.DetailEvent] == "result" }

// take adds a record with the same request ID to the entry if it belongs there, and reports whether it did.
func (e *entry) take(id string, r *audit.Record) bool {
	switch {
	case isResult(r):
		return e.takeResult(r)
	case len(e.hops) == 0 || r.Route != e.first.Route:
		return false
	case isOutcome(r):
		return e.takeOutcome(r)
	case r.Kind == audit.KindDecision:
		return e.takeDecision(id, r)
	}
	return false
}

func (e *entry) takeResult(r *audit.Record) bool {
	statement := e.first
	if !statement.IsEvent() || isResult(statement) || e.result != nil || r.Node != statement.Node ||
		r.Detail["statement"] == "" || r.Detail["statement"] != statement.Detail["statement"] {
		return false
	}

	e.result = r
	return true
}

func (e *entry) takeOutcome(r *audit.Record) bool {
	h := e.hopAt(r.Node)
	if h == nil {
		// The search did not find this proxy's decision. Its outcome needs no row if it says nothing new.
		if len(e.hops) == maxHops || r.Status != e.response().Status || !sameRequest(e.first, r) {
			return false
		}
		e.hops = append(e.hops, newHop("", r))
		return true
	}

	// An outcome refers to a connection's first decision, so it never matches a decision about the account.
	ofOther := h.decision != nil && h.decision.Detail["account"] == "" &&
		r.DecisionID != audit.ID{} && r.DecisionID.String() != h.decisionID
	if h.outcome != nil || ofOther {
		return false
	}

	h.outcome = r
	return true
}

func (e *entry) takeDecision(id string, r *audit.Record) bool {
	if e.refusal() != nil || !sameRequest(e.first, r) {
		return false
	}

	if h := e.hopAt(r.Node); h != nil {
		if h.decision == nil || h.account != nil || !isConnection(r) ||
			h.decision.Detail["account"] != "" || r.Detail["account"] == "" {
			return false
		}
		h.account = r
		return true
	}

	if len(e.hops) == maxHops || e.first.Kind == audit.KindDecision &&
		access.OperationText(e.first) != access.OperationText(r) {
		return false
	}

	// With --follow, the second proxy's records can arrive first.
	if r.Decision == audit.Allow && r.Time.Before(e.first.Time) {
		e.first = r
		e.hops = slices.Insert(e.hops, 0, newHop(id, r))
		return true
	}

	e.hops = append(e.hops, newHop(id, r))
	return true
}

// sameRequest reports whether two records agree on who requested what.
func sameRequest(a, b *audit.Record) bool {
	return a.Method == b.Method && a.Host == b.Host && a.Path == b.Path && a.SourceIP == b.SourceIP &&
		a.Actor.Subject == b.Actor.Subject && a.Actor.Email == b.Actor.Email
}

func (e *entry) hopAt(node string) *hop {
	for _, h := range e.hops {
		if h.node == node {
			return h
		}
	}
	return nil
}

// last returns the final decision about a request. Without a decision, it returns the entry's first record.
func (e *entry) last() *audit.Record {
	for _, h := range slices.Backward(e.hops) {
		if r := cmp.Or(h.account, h.decision); r != nil {
			return r
		}
	}
	return e.first
}

// refusal returns the decision that refused a request, or nil.
func (e *entry) refusal() *audit.Record {
	if r := e.last(); r.Decision == audit.Deny {
		return r
	}
	return nil
}

// response returns the record with the status that the client received. The status is 0 if it is unknown.
func (e *entry) response() *audit.Record {
	return cmp.Or(e.hops[0].outcome, e.first)
}

// interruption returns the outcome that says why a request failed or was cut off, or nil after a normal end.
func (e *entry) interruption() *audit.Record {
	for _, h := range slices.Backward(e.hops) {
		if h.outcome != nil && h.outcome.Reason != "" {
			return h.outcome
		}
	}
	return nil
}
