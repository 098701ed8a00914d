package main

import (
	"fmt"
	"maps"
	"os"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// In a state that also deploys the nodes, an iapmesh_config depends on every machine. Terraform therefore
// destroys it together with any one of them, and before the nodes can refuse.

const (
	protectionArgument = "deletion_protection"
	destroyVariable    = "IAPMESH_DESTROY" // environment variable that confirms a destroy with the trust domain
)

// checkProtection fails the deletion of a protected iapmesh_config, unless the environment confirms it.
// outcome tells the user what has been destroyed so far.
func (r *configResource) checkProtection(s configState, outcome string, diags *diag.Diagnostics) {
	if !s.protection.Equal(tftypes.NewValue(tftypes.Bool, true)) {
		return
	}

	summary := fmt.Sprintf("The iapmesh_config %q has %s", s.name, protectionArgument)
	p, err := r.mesh.loadProfile()
	if err != nil {
		diags.AddError(summary, fmt.Sprintf("%s Cannot compare %s with the mesh's trust domain: %v", outcome,
			destroyVariable, err))
		return
	}
	if confirmed := os.Getenv(destroyVariable); confirmed != "" && confirmed == p.TrustDomain {
		return
	}

	diags.AddError(summary, fmt.Sprintf("%s\n\nTo remove one machine, remove it from the configuration and "+
		"apply, instead of using destroy -target. To destroy the whole mesh, run:\n\n"+
		"  %s=%s terraform destroy\n\nTo delete only these documents, first apply %s = false. %s",
		outcome, destroyVariable, p.TrustDomain, protectionArgument, useMoved))
}

// equalExceptProtection reports whether a plan leaves everything but deletion_protection as it is.
func equalExceptProtection(plan, state tftypes.Value) bool {
	if state.IsNull() {
		return false
	}

	others := maps.Clone(attributes(plan))
	others[protectionArgument] = attributes(state)[protectionArgument]
	return tftypes.NewValue(plan.Type(), others).Equal(state)
}
