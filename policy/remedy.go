package policy

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"

	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Size limits for a suggested Policy and its explanation.
const (
	maxIDInName = 40   // bytes
	maxRemedy   = 2000 // bytes
	maxListed   = 5    // callers or rules
)

// withRemedy turns a finding into a warning that says who else has access, and suggests forbid policies that
// remove this access. The slip has no text if found is nil, or if an existing forbid already denies everyone
// except the deliberate exceptions.
//
// The author's intent can only be guessed, so the warning names who would lose and who would keep access. For
// the same reason, two kinds of warnings do not affect the exit status: warnings about a path that a wider
// rule allows, and warnings about the spelling of a `never` invariant.
func (c *voidCheck) withRemedy(found *voidFinding) Slip {
	if found == nil {
		return Slip{}
	}
	if c.steps >= maxVoidSteps {
		return advised(found.text, c.advice(found.wider))
	}

	v := c.reserve()
	if v == nil {
		return advised(found.text+". The suggested forbid restricts only the callers of "+c.label(c.rule.id)+
			", and everyone else keeps their access", c.advice(found.wider, c.requirement(found.void)))
	}

	var forbids []*ast.Policy
	forbid := c.compileForbid(v.forbid())
	outsiders, wider := v.losses(forbid)
	if len(outsiders) > 0 || slices.ContainsFunc(v.members,
		func(sl *Slice) bool { return c.allowedDespite(sl, forbid) != nil }) {
		forbids = append(forbids, forbid.tree)
	}

	// Check whether the permits that keep their access would still make the safeguard ineffective.
	rest := &voidCheck{set: c.set, at: c.at, rule: c.rule, ignored: v.wider, steps: c.steps}
	if remaining := rest.firstFinding(); remaining != nil {
		forbids = append(forbids, c.requirement(remaining.void))
	}
	c.steps = rest.steps

	switch {
	case c.steps >= maxVoidSteps:
		return advised(found.text, c.advice(found.wider))
	case len(forbids) == 0:
		return Slip{}
	}
	return advised(found.text+v.effect(outsiders), c.advice(cmp.Or(wider, found.wider), forbids...))
}

// advised returns the slip for a problem and the result of [voidCheck.advice].
func advised(problem, advice string) Slip {
	return Slip{Text: problem + ". Narrow " + advice, Problem: problem, Remedy: "narrow " + advice}
}

// requirement returns a forbid that enforces the permit's ineffective safeguards (void) for the permit's own
// callers.
func (c *voidCheck) requirement(void needs) *ast.Policy {
	tree := *c.rule.printable()
	rest, guard := split(tree.Conditions, void)
	tree.Effect, tree.Conditions = ast.EffectForbid, append(c.withOperation(rest), unless(guard))
	tree.Annotations = nil
	return &tree
}

// printable returns the rule's policy for display. A short email list is shown in the order in which it was
// written.
func (r *rule) printable() *ast.Policy {
	if r.emails == nil || len(r.emails.written) > maxVoidValues {
		return r.tree
	}
	return withEmails(r.tree, stringSet(r.emails.written))
}

func (c *voidCheck) compileForbid(p *ast.Policy) *rule {
	return newRule("remedy", "", p, nil, c.set.actions)
}

// allowedDespite returns a request from sl's caller that is currently allowed but that a new forbid would
// deny, or nil.
func (c *voidCheck) allowedDespite(sl *Slice, forbid *rule) *Request {
	found, _ := c.find(sl, forbid, findAllowed, func(r *Request, _ *trial) bool { return c.set.Decide(r).Allow })
	return found
}

// nonMembers returns the callers of another permit to whom the checked permit does not apply.
func (c *voidCheck) nonMembers(other *rule) []*Slice {
	return slices.DeleteFunc(c.callersOf(other), func(sl *Slice) bool { return c.appliesTo(c.rule, sl) })
}

// losses describes the callers, other than the permit's own, who would lose access because of forbid. It also
// lists the wider permits that allow something that forbid denies.
func (v *reservation) losses(forbid *rule) (outsiders []string, wider string) {
	var labels []string
	for _, other := range v.wider {
		if len(outsiders) > maxListed && len(labels) > maxListed {
			break
		}

		label := v.label(other.id)
		for _, sl := range v.callersOf(other) {
			if !v.overrides(forbid, other, sl) {
				continue
			}

			labels = slices.Compact(append(labels, label))
			if len(outsiders) > maxListed {
				break
			}
			if !v.appliesTo(v.rule, sl) {
				for _, name := range v.callerNames(other, sl) {
					outsiders = append(outsiders, fmt.Sprintf("%s (%s)", name, label))
				}
			}
		}
	}
	return outsiders, shortList(labels)
}

// overrides reports whether a new forbid would deny a request that a permit now allows for a caller.
func (c *voidCheck) overrides(forbid, permit *rule, sl *Slice) bool {
	isolated := *sl
	isolated.rules = slices.DeleteFunc(slices.Clone(sl.rules),
		func(r *rule) bool { return !r.forbid && r != permit })

	found, _ := c.find(&isolated, forbid, findAllowed,
		func(r *Request, t *trial) bool { return len(t.misses(permit)) == 0 && c.set.Decide(r).Allow })
	return found != nil
}

// callerNames describes the callers that a permit names and that share the slice sl, such as the addresses in
// one email list.
func (c *voidCheck) callerNames(permit *rule, sl *Slice) (names []string) {
	for _, named := range namedBy([]*rule{permit}) {
		for _, who := range c.at.usersLike(named) {
			if name := describeCaller(&who); c.slices[c.kindOf(&who)] == sl && !slices.Contains(names, name) {
				names = append(names, name)
			}
		}
		if len(names) > maxListed {
			break
		}
	}

	if names == nil {
		return []string{callerText(&sl.request)}
	}
	return names
}

// effect describes who else currently has access to the target, and who would keep it with the forbid.
func (v *reservation) effect(outsiders []string) (text string) {
	closesMore := !v.rule.onlyWrites() && (slices.Contains(v.rule.actions[:], false) || v.rule.listsReadMethod())
	if len(outsiders) > 0 {
		text = ". Others who have this access: " + shortList(outsiders)
	} else if len(v.exceptions) == 1 && !closesMore {
		return ""
	}

	var kept []string
	for _, e := range v.exceptions[:min(len(v.exceptions), maxListed+1)] {
		label := v.label(e.permit.id) + e.note
		if callers := v.nonMembers(e.permit); len(callers) > 0 {
			label += " (such as " + callerText(&callers[0].request) + ")"
		}
		kept = append(kept, label)
	}

	text += ". The suggested forbid keeps this access only for " + shortList(kept)
	if closesMore {
		text += ", and also denies the methods that are not listed there"
	}
	if len(outsiders) > 0 {
		text += ". To let others keep it, first add a rule like " + v.label(v.rule.id) +
			" for them, which updates the suggestion"
	}
	return text
}

func shortList(items []string) string {
	if len(items) > maxListed {
		return strings.Join(items[:maxListed], ", ") + " and more"
	}
	return strings.Join(items, ", ")
}

// advice returns the last sentence of a warning, after its verb "narrow". It contains the forbids as a Policy
// resource in one line of YAML, or instructions if there are no forbids or they are too long.
func (c *voidCheck) advice(wider string, forbids ...*ast.Policy) string {
	lead := wider + ", or add a forbid, which overrides every allow: "

	var texts []string
	for _, p := range forbids {
		texts = append(texts, policyLine(p))
	}
	all := strings.Join(texts, " ")
	if all == "" || len(all) > maxRemedy {
		return lead + "write it in Cedar for every principal, with an `unless` clause for each rule that " +
			"should keep its access"
	}

	// Include a hash in the name, so that a later suggestion does not replace this one.
	route, sum := strings.ReplaceAll(c.at.name(), ".", "-"), sha256.Sum256([]byte(all))
	name := fmt.Sprintf("%s-require-%x", route[:min(len(route), maxIDInName)], sum[:3])
	for i, text := range texts {
		id := name
		if i > 0 {
			id = fmt.Sprintf("%s-%d", name, i+1)
		}
		texts[i] = fmt.Sprintf("@id(%q) %s", id, strings.ReplaceAll(text, "'", "''"))
	}
	return lead + fmt.Sprintf("{kind: Policy, name: %s, cedar: '%s'}", name, strings.Join(texts, " "))
}

// policyLine formats a policy as one line of Cedar.
func policyLine(p *ast.Policy) string {
	// String literals cannot contain line breaks, so this changes only the layout.
	text := strings.NewReplacer("(\n    ", "(", "\n    ", " ", "\n)", ")", "\n", " ").
		Replace(string((*publicast.Policy)(p).MarshalCedar()))

	return milliseconds.ReplaceAllStringFunc(text, func(ms string) string {
		d, _ := time.ParseDuration(ms[len(`duration("`) : len(ms)-len(`")`)])
		return fmt.Sprintf("duration(%q)", d.Truncate(time.Second).String())
	})
}

// milliseconds matches a duration of whole seconds in the format that the short form generates.
var milliseconds = lazy.MustCompile(`duration\("\d{1,9}000ms"\)`)
