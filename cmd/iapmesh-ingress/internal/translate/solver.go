package translate

import (
	"errors"
	"slices"
	"strings"

	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/utils/ptr"
)

// cert-manager's HTTP-01 solver adds a path for each challenge, either to the application's Ingress or to a
// new Ingress for the same host. A CA could not sign in to fetch that path, so it gets no route.
const (
	challengePrefix     = "/.well-known/acme-challenge/"
	solverServicePrefix = "cm-acme-http-solver"
)

// SolverAdvice is the advice shown for an Ingress that uses an HTTP-01 solver.
const SolverAdvice = "cert-manager's HTTP-01 solver does not work with this class: use a DNS-01 solver, or " +
	"the mesh's own ACME client"

var errOnlySolverPaths = errors.New(SolverAdvice)

// withoutSolverPaths returns a copy of an Ingress without its ACME challenge paths, and without rules that
// have no other path. It also reports whether it found any challenge paths.
func withoutSolverPaths(ing *networkingv1.Ingress) (_ *networkingv1.Ingress, found bool) {
	var rules []networkingv1.IngressRule
	for _, rule := range ing.Spec.Rules {
		if rule.HTTP != nil && slices.ContainsFunc(rule.HTTP.Paths, isSolverPath) {
			found = true
			rule.HTTP = &networkingv1.HTTPIngressRuleValue{
				Paths: slices.DeleteFunc(slices.Clone(rule.HTTP.Paths), isSolverPath)}
			if len(rule.HTTP.Paths) == 0 {
				continue
			}
		}
		rules = append(rules, rule)
	}

	trimmed := *ing // copy, because the original belongs to the informer cache
	trimmed.Spec.Rules = rules
	return &trimmed, found
}

// isSolverPath reports whether path was added by an HTTP-01 solver. A prefix that points to the team's own
// Service is an ordinary route and does not match.
func isSolverPath(path networkingv1.HTTPIngressPath) bool {
	service := path.Backend.Service
	return strings.HasPrefix(path.Path, challengePrefix) &&
		(ptr.Deref(path.PathType, "") == networkingv1.PathTypeExact ||
			service != nil && strings.HasPrefix(service.Name, solverServicePrefix))
}
