package main

import (
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// This file determines which deleted policies protected a route or zone, and in what form they can be
// restored.

// protection pairs a stored configuration with its compiled form, to determine where its forbids apply.
type protection struct {
	*stored
	compiled
}

// protects reports whether policy has a forbid that names the target route or zone, or that may apply to one
// of the target's current routes. If the configuration does not compile, every forbid is assumed to apply.
func (p protection) protects(policy resource.Document, target resource.Ref, now *stored) bool {
	if p.config != nil && slices.ContainsFunc(now.routesIn(target), func(route resource.Ref) bool {
		return slices.Contains(forbidsOn(p.config, route.Name), policy.Ref().Name)
	}) {
		return true
	}

	if p.config != nil && (target.Kind != "Zone" || !refersTo(policy, target)) {
		return false
	}
	return slices.ContainsFunc(statementsOf(policy), func(s *ast.Policy) bool {
		return s.Effect == ast.EffectForbid && (p.config == nil || mentions(s, target))
	})
}

// routesIn returns target if it is a route. For a zone, it returns the routes of the zone and its
// descendants.
func (s *stored) routesIn(target resource.Ref) (routes []resource.Ref) {
	if target.Kind == "Route" {
		return []resource.Ref{target}
	}

	zones := []string{target.Name}
	for i := 0; i < len(zones); i++ {
		for _, doc := range s.docs {
			switch spec := doc.Spec.(type) {
			case *resource.Route:
				if spec.Zone == zones[i] {
					routes = append(routes, doc.Ref())
				}
			case *resource.Zone:
				if slices.Contains(spec.Parents, zones[i]) && !slices.Contains(zones, spec.Name) {
					zones = append(zones, spec.Name)
				}
			}
		}
	}
	return routes
}

// restoration is a deleted policy, and the routes and zones that still need its forbids.
type restoration struct {
	policy      resource.Document
	targets     []resource.Ref
	before, now protection
}

// isNeeded reports whether the policy must be restored. It returns false if the policy still exists, or if
// this run has created a successor with the same name that protects the targets.
func (r restoration) isNeeded() bool {
	successor, exists := r.now.document(r.policy.Ref())
	if !exists || successor.Hash == r.policy.Hash {
		return !exists
	}

	return !r.nameIsTaken() || r.now.config == nil || slices.ContainsFunc(r.targets,
		func(target resource.Ref) bool { return !r.now.protects(successor, target, r.now.stored) })
}

func (r restoration) nameIsTaken() bool {
	return r.now.has(r.policy.Ref()) && !r.now.isOwnedBy(r.policy.Ref(), restoredOwner)
}

// mayBeVerbatim reports whether the policy can be restored unchanged. Its name must be free, and it must
// contain no permit, which would bring back access that the run has revoked.
func (r restoration) mayBeVerbatim() bool {
	return !r.nameIsTaken() && !slices.ContainsFunc(statementsOf(r.policy),
		func(s *ast.Policy) bool { return s.Effect == ast.EffectPermit })
}

// rewritten returns a policy with only the forbids that protect the targets. On the targets, it forbids at
// least what the original did, but it refers to no deleted resource. Its IDs get a suffix, because the run
// may have given the original IDs to another policy. The result is zero if no forbid can match anymore.
func (r restoration) rewritten() (resource.Document, error) {
	suffix := "-restored-" + hex.EncodeToString(r.policy.Hash[:3])
	withSuffix := func(name string) string {
		const maxName = 63
		return strings.ToValidUTF8(name[:min(len(name), maxName-len(suffix))], "") + suffix
	}

	parts, split, err := r.split()
	if err != nil {
		return resource.Document{}, err
	}

	var texts []string
	for i, s := range statementsOf(r.policy) {
		targets := slices.DeleteFunc(slices.Clone(r.targets),
			func(target resource.Ref) bool { return !split.protects(parts[i], target, r.now.stored) })
		if len(targets) == 0 || !r.removeMissingNames(s, targets) {
			continue
		}

		for j, a := range s.Annotations {
			if a.Key == "id" {
				s.Annotations[j].Value = types.String(withSuffix(fmt.Sprintf("%d-%s", i+1, string(a.Value))))
			}
		}
		texts = append(texts, cedarOf(s))
	}
	if len(texts) == 0 {
		return resource.Document{}, nil
	}

	name := r.policy.Ref().Name
	if r.nameIsTaken() {
		name = withSuffix(name)
	}
	return policyOf(name, strings.Join(texts, "\n\n")+"\n")
}

// split returns each statement of the policy as a separate policy, and the earlier configuration with those
// policies in place of the original.
func (r restoration) split() (parts []resource.Document, _ protection, _ error) {
	for i, s := range statementsOf(r.policy) {
		part, err := policyOf(fmt.Sprintf("statement-%d-%x", i, r.policy.Hash[:8]), cedarOf(s))
		if err != nil {
			return nil, protection{}, err
		}
		parts = append(parts, part)
	}

	split := r.before
	if split.config != nil {
		others := slices.DeleteFunc(slices.Clone(split.docs),
			func(doc resource.Document) bool { return doc.Ref() == r.policy.Ref() })
		split.config, _ = split.config.Recompile(slices.Concat(others, parts), split.regions) // nil after an error
	}
	return parts, split, nil
}

// removeMissingNames removes the parts of a forbid that name a deleted or renamed resource. This can only
// make the forbid match more requests, so the forbid is then limited to the targets. It returns false if the
// forbid's principal has been deleted.
func (r restoration) removeMissingNames(s *ast.Policy, targets []resource.Ref) (canMatch bool) {
	var missing []resource.Ref
	for _, doc := range r.before.docs {
		if !r.now.has(doc.Ref()) && mentions(s, doc.Ref()) {
			missing = append(missing, doc.Ref())
		}
	}
	if len(missing) == 0 {
		return true
	}
	isDangling := func(part *ast.Policy) bool {
		return slices.ContainsFunc(missing, func(ref resource.Ref) bool { return mentions(part, ref) })
	}

	principal, scope := ast.Forbid(), ast.Forbid()
	principal.Principal, scope.Resource = s.Principal, s.Resource
	if i := slices.IndexFunc(missing, func(ref resource.Ref) bool { return mentions(principal, ref) }); i >= 0 {
		if !r.wasRenamed(missing[i]) {
			return false
		}
		s.Principal = ast.ScopeTypeAll{}
	}
	if isDangling(scope) {
		s.Resource = ast.ScopeTypeAll{}
	}

	conditions := s.Conditions
	s.Conditions = nil
	s.When(resourceIn(targets))
	for _, c := range conditions {
		c.Body = withoutTests(c.Body, bool(c.Condition),
			func(test ast.IsNode) bool { return isDangling(ast.Forbid().When(ast.NewNode(test))) })
		if c.Body != nil {
			s.Conditions = append(s.Conditions, c)
		}
	}
	return true
}

// wasRenamed guesses whether a missing resource was renamed, by checking whether its owner still has a
// resource of the same kind. An unowned resource is considered renamed if any resource of its kind is new.
func (r restoration) wasRenamed(ref resource.Ref) bool {
	owner := r.before.owners[ref.String()]
	return slices.ContainsFunc(r.now.docs, func(doc resource.Document) bool {
		other := doc.Ref()
		return other.Kind == ref.Kind && (r.now.isOwnedBy(other, owner) || owner == "" && !r.before.has(other))
	})
}

func resourceIn(targets []resource.Ref) ast.Node {
	var entities []ast.Node
	for _, target := range targets {
		entities = append(entities, ast.EntityUID(types.EntityType(target.Kind), types.String(target.Name)))
	}
	return ast.Resource().In(ast.Set(entities...))
}

// withoutTests removes the unwanted tests from a Cedar condition. It assumes that each removed test has the
// outcome that favors result. For example, if result is true and b is unwanted, "a && b" becomes "a". It
// returns nil if the remaining condition always evaluates to result, as "a || b" would.
func withoutTests(node ast.IsNode, result bool, unwanted func(ast.IsNode) bool) ast.IsNode {
	if !unwanted(node) {
		return node
	}

	var pair ast.BinaryNode
	join, needsBoth := ast.Node.And, result
	switch n := node.(type) {
	case ast.NodeTypeNot:
		if arg := withoutTests(n.Arg, !result, unwanted); arg != nil {
			return ast.Not(ast.NewNode(arg)).AsIsNode()
		}
		return nil
	case ast.NodeTypeAnd:
		pair = n.BinaryNode
	case ast.NodeTypeOr:
		pair, join, needsBoth = n.BinaryNode, ast.Node.Or, !result
	default:
		return nil
	}

	left, right := withoutTests(pair.Left, result, unwanted), withoutTests(pair.Right, result, unwanted)
	switch {
	case left != nil && right != nil:
		return join(ast.NewNode(left), ast.NewNode(right)).AsIsNode()
	case !needsBoth:
		return nil
	case left != nil:
		return left
	}
	return right
}

// failureText tells the user how to secure a route whose forbid could not be restored.
func (r restoration) failureText(err error) string {
	return fmt.Sprintf("This apply deleted %s, could not delete %s, and could not restore the policy: %v\n\n"+
		"Requests that the policy refused may be admitted now. Delete %[2]s, or put the policy back into your "+
		"configuration and apply. The policy was:\n\n%[4]s", r.policy.Ref(), joinRefs(r.targets), err,
		cedarSource(r.policy))
}

func cedarSource(policy resource.Document) string {
	if spec, ok := policy.Spec.(*resource.Policy); ok {
		return spec.Cedar
	}
	return ""
}

// statementsOf parses a policy that the mesh has accepted. The caller may modify the result.
func statementsOf(policy resource.Document) (statements []*ast.Policy) {
	list, _ := cedar.NewPolicyListFromBytes("", []byte(cedarSource(policy)))
	for _, s := range list {
		statements = append(statements, (*ast.Policy)(s.AST()))
	}
	return statements
}

func cedarOf(s *ast.Policy) string { return string((*publicast.Policy)(s).MarshalCedar()) }

func mentions(s *ast.Policy, target resource.Ref) bool {
	text, r := cedarOf(s), renamer{target: target, to: target.Name}
	if strings.Contains(text, target.Name) {
		r.cedar(&text)
	}
	return r.found
}

func policyOf(name, text string) (resource.Document, error) {
	doc, err := resource.NewDocument(&resource.Policy{Kind: "Policy", Name: name, Cedar: text}, terraformSource)
	if err != nil {
		return doc, fault.New(fault.Internal, "rewrite the policy: %w", err)
	}
	return doc, nil
}
