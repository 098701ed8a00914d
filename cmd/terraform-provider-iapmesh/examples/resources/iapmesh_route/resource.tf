resource "iapmesh_route" "billing" {
  name  = "billing"
  hosts = ["billing.example.com"]
  upstreams = [
    { url = "http://10.0.0.5:8080", region = "eu-west" },
    { url = "http://10.1.0.5:8080", region = "us-east" },
  ]
  identity_providers = [iapmesh_identity_provider.okta.name]
  allow = [
    { groups = ["okta/finance"] },
    { groups = ["okta/auditors"], methods = ["read"], hours = [iapmesh_schedule.office.name] },
  ]
  deny = [
    { groups = ["okta/contractors"], paths = ["/admin/"] },
  ]
  zone          = iapmesh_zone.internal.name
  max_staleness = "30s"

  # Create the route after the forbid of its zone, and delete the route first.
  depends_on = [iapmesh_policy.nights]
}
