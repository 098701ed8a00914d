# A key that demands a token of the platform is no secret.
resource "iapmesh_provisioning_key" "pods" {
  name           = "pods"
  grants         = ["proxy"]
  max_uses       = 0
  ttl            = "8760h"
  issuer         = "https://oidc.example.com"
  claims         = { sub = ["system:serviceaccount:mesh:iapmesh"] }
  key_wo_version = 1
}

output "join_key" {
  value = iapmesh_provisioning_key.pods.key
}

output "join_audience" {
  value = iapmesh_provisioning_key.pods.audience
}
