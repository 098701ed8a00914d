package policy

import (
	"cmp"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Explanation describes how the decision for a request was reached.
type Explanation struct {
	Decision Decision `json:"decision"`
	// Checks covers every policy of the route. Policies that applied come first, followed by the other permits,
	// closest match first.
	Checks []Check `json:"checks"`
}

// Check is the result of evaluating one policy against a request.
type Check struct {
	Policy  Policy `json:"policy"`
	Applies bool   `json:"applies"`
	// Failed lists the unmet conditions, such as "in group okta/finance" or the text of a clause. An entry
	// starts with "error:" if its clause failed to evaluate.
	Failed []string `json:"failed,omitempty"`
	// Conditions lists everything that the policy requires. The policy's clauses are omitted if it does not
	// cover the request's method.
	Conditions []Condition `json:"conditions,omitempty"`
}

// Condition is one requirement that a policy places on a request.
type Condition struct {
	Text  string  `json:"text"` // such as "in group okta/finance"
	About []Topic `json:"about,omitempty"`
	Met   bool    `json:"met"`
	// Groups is set if the condition is a group membership, such as "okta/eng or okta/finance".
	Groups string `json:"-"`
}

// Topic is a property of a request that a condition reads.
type Topic string

// Topics that a condition can be about.
const (
	AboutUser    Topic = "user" // subject or email address
	AboutGroups  Topic = "groups"
	AboutMethod  Topic = "method"
	AboutHost    Topic = "host"
	AboutPath    Topic = "path"
	AboutAddress Topic = "address"
	AboutRegion  Topic = "region"
	AboutSignIn  Topic = "sign_in" // how and when the user authenticated
	AboutView    Topic = "view"    // age of the node's view
	AboutTime    Topic = "time"
	AboutTool    Topic = "tool"
	AboutAccount Topic = "account"
	AboutACR     Topic = "acr" // authentication class
	AboutDevice  Topic = "device"
)

func topicsOf(n needs) (out []Topic) {
	for _, t := range []struct {
		needs
		Topic
	}{
		{needUser, AboutUser}, {needGroups, AboutGroups}, {needMethod, AboutMethod}, {needHost, AboutHost},
		{needPath | needUnder, AboutPath}, {needIP, AboutAddress}, {needRegion, AboutRegion},
		{needAMR | needAuthAge | needMFAAge, AboutSignIn}, {needKeyringAge, AboutView}, {needTime, AboutTime},
		{needTool, AboutTool}, {needAccount, AboutAccount}, {needACR, AboutACR}, {needDevices, AboutDevice},
	} {
		if n&t.needs != 0 {
			out = append(out, t.Topic)
		}
	}
	return out
}

// conditions lists a policy's requirements. missing holds the requirements that the request does not meet.
func (s *Set) conditions(r *rule, missing []miss) (out []Condition) {
	add := func(requirement miss, n needs, matches func(miss) bool) {
		i := slices.IndexFunc(missing, matches)
		if i >= 0 {
			requirement = missing[i]
		}
		text := r.texts([]miss{requirement})[0]
		if n == needActive && r.short {
			text = "during " + s.scheduleTexts(requirement.clause)
		}

		if requirement.closed != nil {
			text = "for other callers: the rule is " + requirement.closed.String()
		}

		c := Condition{Text: text, About: topicsOf(n), Met: i < 0}
		if requirement.principal && len(r.who.groups()) > 0 {
			c.Groups = oneOf(r.who.groups())
			if requirement.blind {
				c.Groups += unknownGroupsNote
			}
		}
		out = append(out, c)
	}

	closed := func(m miss) bool { return m.closed != nil }
	if ids := r.who.ids(); len(ids) > 0 || r.who.is != "" || slices.ContainsFunc(missing, closed) {
		n := needEmail
		if slices.ContainsFunc(ids, func(id types.EntityUID) bool { return id.Type == typeGroup }) {
			n = needGroups
		}
		add(miss{principal: true}, n, func(m miss) bool { return m.principal })
	}

	if offEndpoint := func(m miss) bool { return m.endpoint != "" }; slices.ContainsFunc(missing, offEndpoint) {
		add(miss{}, needPath, offEndpoint)
	}
	if withheld := func(m miss) bool { return m.ownAccount }; slices.ContainsFunc(missing, withheld) {
		add(miss{}, needAccount, withheld)
	}
	if slices.Contains(r.actions[:], false) {
		add(miss{action: true}, needMethod, func(m miss) bool { return m.action })
		if !out[len(out)-1].Met {
			return out
		}
	}

	clauses := r.tree.Conditions
	if r.who.anyOf != nil {
		clauses = clauses[1:]
	}
	for _, c := range clauses {
		n := clauseNeeds(c)
		add(miss{clause: c}, n, func(m miss) bool { return m.clause.Body != nil && clause(m.clause) == clause(c) })
		if n == 0 && r.short { // the short-form key "authenticated: true"
			out[len(out)-1].Text, out[len(out)-1].About = "signed in", []Topic{AboutUser}
		}
	}
	return out
}

// Explain decides a request and evaluates every policy of its route against it, clause by clause. It is meant
// for interactive use, and costs about a hundred times as much as [Set.Decide]. A refused request has no
// checks. An error indicates a bug in the policy engine, and is of kind Internal.
func (s *Set) Explain(r *Request) (out Explanation, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fault.New(fault.Internal, "explain decision: %v", p)
		}
	}()

	out.Decision = s.Decide(r)
	rt, why := s.admit(r)
	if why != "" {
		return out, nil
	}

	r = s.withClient(r, rt)
	if r.Principal.UnverifiedEmail != "" && !out.Decision.Allow && s.evaluate(r, rt).Allow {
		r = asVerified(r) // the unverified address caused the denial
	}

	t := s.try(r, rt, needAll)
	distance := map[string]int{}
	for _, p := range s.RoutePolicies(r.Route) {
		rule := s.byID[p.ID]
		missing := t.misses(rule)
		distance[p.ID] = rule.distance(missing)
		out.Checks = append(out.Checks, Check{Policy: p, Applies: len(missing) == 0, Failed: rule.texts(missing),
			Conditions: s.conditions(rule, missing)})
	}

	rank := func(c Check) int {
		switch {
		case c.Applies:
			return -1
		case c.Policy.Forbid:
			return 1 << 20
		}
		return distance[c.Policy.ID]
	}
	slices.SortStableFunc(out.Checks, func(a, b Check) int { return cmp.Compare(rank(a), rank(b)) })
	return out, nil
}

// clause returns the Cedar text of one when or unless clause. It marshals a policy with only that clause, and
// strips the rest.
func clause(c ast.ConditionType) string {
	p := ast.Permit()
	p.Conditions = []ast.ConditionType{c}
	text := string(cedar.NewPolicyFromAST((*publicast.Policy)(p)).MarshalCedar())
	keyword := "when {"
	if c.Condition == ast.ConditionUnless {
		keyword = "unless {"
	}
	return strings.TrimSuffix(text[max(0, strings.Index(text, keyword)):], ";")
}
