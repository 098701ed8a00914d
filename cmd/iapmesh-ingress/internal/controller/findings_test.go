package controller_test

import (
	"fmt"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
)

func TestOpenProviderWarningIsEmittedDespiteManyOtherFindings(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		route := diag.Route.Ref(f.route("orders").Name)
		for i := range 10 {
			f.findings = append(f.findings, finding.New(diag.FindingNotice, fmt.Sprint("notice ", i), route))
		}
		f.findings = append(f.findings, finding.New(diag.FindingOpenProvider, "open to the public", route))
		f.annotate("orders", "allow: [{authenticated: true}]")
		f.settle()

		if !slices.ContainsFunc(f.events, func(e *corev1.Event) bool {
			return e.Type == corev1.EventTypeWarning && e.Message == "open to the public"
		}) {
			t.Errorf("events = %v, want a Warning about the open provider", f.events)
		}
	})
}
