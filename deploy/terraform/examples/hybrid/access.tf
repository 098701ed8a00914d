# One configuration for all nodes, wherever they run.

resource "iapmesh_settings" "mesh" {
  issuer       = "https://auth.${var.domain}"
  sign_in_host = "auth.${var.domain}"
}

resource "iapmesh_secret" "client" {
  name             = "sso-client"
  value_wo         = var.client_secret
  value_wo_version = 1
}

resource "iapmesh_identity_provider" "sso" {
  name = "sso"
  oidc = {
    issuer        = var.issuer
    client_id     = "iapmesh"
    client_secret = { secret = iapmesh_secret.client.name }
    ca            = var.issuer_ca_file == null ? null : file(var.issuer_ca_file)
  }

  depends_on = [iapmesh_settings.mesh]
}

resource "iapmesh_route" "application" {
  for_each = var.applications

  name      = each.key
  hosts     = ["${each.key}.${var.domain}"]
  upstreams = [{ url = each.value.url, region = each.value.region }]

  identity_providers = [iapmesh_identity_provider.sso.name]
  allow              = [{ groups = ["sso/${each.value.group}"] }]
}
