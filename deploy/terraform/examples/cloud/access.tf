# Configures sign-in, certificates and the demo's route.

locals {
  sign_in_host = "auth.${var.domain}"
  demo_host    = "demo.${var.domain}"

  people = [for user in var.allowed_users : user if !startswith(user, "group:")]
  allowed = {
    groups  = [for user in var.allowed_users : "sso/${trimprefix(user, "group:")}" if startswith(user, "group:")]
    emails  = [for user in local.people : user if strcontains(user, "@")]
    domains = [for user in local.people : user if !strcontains(user, "@")]
  }
}

resource "iapmesh_secret" "client" {
  name             = "sso-client"
  value_wo         = var.client_secret
  value_wo_version = var.client_secret_version
}

resource "iapmesh_config" "mesh" {
  name = "mesh"

  # Fails the plan of any terraform destroy, even with -target, unless IAPMESH_DESTROY names the mesh.
  deletion_protection = true

  documents = [
    {
      kind         = "Settings"
      issuer       = "https://${local.sign_in_host}"
      sign_in_host = local.sign_in_host
      entrance     = module.mesh.entrance
      acme         = var.acme
      console = var.console == null ? null : {
        hosts        = ["console.${var.domain}"]
        command_line = true
        owners       = var.console.owners
        viewers      = var.console.viewers
      }
    },
    {
      kind   = "IdentityProvider"
      name   = "sso"
      preset = try(var.oidc.preset, null)
      oidc = merge(
        { for field, value in var.oidc : field => value if field != "preset" },
        { client_secret = { secret = iapmesh_secret.client.name } },
      )
    },
    {
      kind               = "Route"
      name               = "demo"
      hosts              = [local.demo_host]
      upstreams          = [{ url = "http://127.0.0.1:8080" }] # see demo.sh
      identity_providers = ["sso"]
      allow              = [for field, values in local.allowed : { (field) = values } if length(values) > 0]
      assertion          = { claim_headers = { X-Demo-User = "user" } }
    },
  ]

  # The mesh orders certificates at once, and the CA must be able to resolve their hosts.
  depends_on = [terraform_data.dns_record]
}

resource "terraform_data" "dns_record" {
  input = local.dns_record
}

# Makes apply wait until the demo works in every region, including after a resize.
resource "terraform_data" "ready" {
  triggers_replace = [var.regions, local.machine_ids, iapmesh_config.mesh.resources, var.client_secret_version]

  provisioner "local-exec" {
    interpreter = ["bash"]
    command     = "${path.module}/wait.sh"
    environment = {
      IAPMESH_PROFILE = module.mesh.profile
      URL             = "https://${local.demo_host}/"
      HOSTS           = "${local.sign_in_host} ${local.demo_host}"
      ADDRESSES       = join(" ", local.dns_addresses)
    }
  }
}
