# The access configuration, shared by the nodes on machines and in Kubernetes.

resource "iapmesh_secret" "client" {
  name             = "sso-client"
  value_wo         = var.client_secret
  value_wo_version = 1
}

resource "iapmesh_config" "access" {
  name = "access"

  # Fails the plan of any terraform destroy, even with -target, unless IAPMESH_DESTROY names the mesh.
  deletion_protection = true

  documents = [
    {
      kind         = "Settings"
      issuer       = "https://auth.${var.domain}"
      sign_in_host = "auth.${var.domain}"
    },
    {
      kind = "IdentityProvider"
      name = "sso"
      oidc = {
        issuer        = var.issuer
        client_id     = "iapmesh"
        client_secret = { secret = iapmesh_secret.client.name }
        ca            = var.issuer_ca_file == null ? null : file(var.issuer_ca_file)
      }
    },
    [for name, application in var.applications : {
      kind               = "Route"
      name               = name
      hosts              = ["${name}.${var.domain}"]
      upstreams          = [{ url = application.url, region = application.region }]
      identity_providers = ["sso"]
      allow              = [{ groups = ["sso/${application.group}"] }]
    }],
  ]
}

# These blocks let a deployment whose state contains individual resources migrate without downtime. A new deployment
# does not need them.
removed {
  from = iapmesh_settings.mesh
  lifecycle { destroy = false }
}

removed {
  from = iapmesh_identity_provider.sso
  lifecycle { destroy = false }
}

removed {
  from = iapmesh_route.application
  lifecycle { destroy = false }
}
