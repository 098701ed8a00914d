locals {
  chart         = coalesce(var.chart, "${path.module}/../../../helm/iapmesh")
  chart_version = try(yamldecode(file("${local.chart}/Chart.yaml")).version, null) # null for a URL or an archive

  values = merge(
    { image = var.image, region = var.region, roles = var.roles, replicas = var.replicas, tlsSecrets = var.tls_secrets },
    var.trust_domain == null ? {} : { create = { trustDomain = var.trust_domain } },
    var.join == null ? {} : { join = { addresses = tolist(var.join.addresses), secret = tostring(var.join.secret) } },
    var.nodes_domain == null ? {} : { nodesDomain = var.nodes_domain },
  )
}

resource "helm_release" "this" {
  name      = var.name
  namespace = var.namespace
  chart     = local.chart
  version   = local.chart_version
  values    = concat([yamlencode(local.values)], var.values)
  wait      = var.wait
  timeout   = var.timeout_seconds

  # A first apply that times out leaves a release that is not in the state. Let the next apply take it over. This
  # needs a version: without one, provider 3.1 plans to keep the installed version, and fails when the chart is newer.
  upgrade_install = local.chart_version != null
}

# Remembers the release that the nodes' volumes are named after.
resource "terraform_data" "installed" {
  input      = "${var.namespace}/${var.name}"
  depends_on = [helm_release.this]

  lifecycle {
    ignore_changes = [input]
  }
}

# The timestamps of the plans that first saw the release, and that last changed its name or namespace. They reveal a new
# value that is unknown in the plan, such as the ID of a new namespace. Terraform would compare such a value only during
# the apply, after it has uninstalled the release.
resource "terraform_data" "release" {
  for_each = toset(["seen", "changed"])

  input            = plantimestamp()
  triggers_replace = each.key == "changed" ? "${var.namespace}/${var.name}" : null

  lifecycle {
    ignore_changes       = [input]
    replace_triggered_by = [terraform_data.installed]
  }
}

locals {
  release_changes = [for key, stamp in terraform_data.release : key if stamp.input == plantimestamp()] == ["changed"]
}

resource "terraform_data" "checks" {
  lifecycle {
    precondition {
      condition     = local.release_changes ? false : terraform_data.installed.input == "${var.namespace}/${var.name}"
      error_message = "name and namespace cannot change: this would stop all nodes of the release ${terraform_data.installed.input}, and the new pods would not get their volumes. Restore the old values, which must be known during the plan. To move the nodes, add a second module that joins the mesh, and then remove this one. If you did mean to start over, apply with -replace for this module's terraform_data.installed."
    }
  }
}
