# Policies name it "temporary/${iapmesh_temporary_group.prod_admin.name}".
resource "iapmesh_temporary_group" "prod_admin" {
  name        = "prod-admin"
  description = "Change settings in production"
  requesters  = ["${iapmesh_identity_provider.okta.name}/eng"]
  approvers   = ["${iapmesh_identity_provider.okta.name}/sre-leads"]
  max         = "4h"
}
