package access

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// noteSideEffects extends the headline with the access changes that the leader found.
func (c *comparison) noteSideEffects(findings []*iapmeshv1.Finding) {
	has := func(code string) bool {
		return slices.ContainsFunc(findings, func(f *iapmeshv1.Finding) bool { return f.Code == code })
	}

	if has(diag.FindingAdminRole) {
		c.sideEffects = append(c.sideEffects, "affects administrative roles")
	}
	if has(diag.FindingKeyStranded) {
		c.sideEffects = append(c.sideEffects, "removes access for keys or nodes")
	}

	c.noteDatabases()

	// The comparison cannot see this, because the Ingress controller changes the routes later.
	for _, o := range zonecheck.Openings(c.before.config, c.after.config) {
		c.sideEffects = append(c.sideEffects,
			fmt.Sprintf("may open %s (%s) to users of %s", o.Count(), some(o.Ingresses), o.Provider))
	}
}
