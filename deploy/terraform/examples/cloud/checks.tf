# Refuses edits that would lose the quorum, audit records or access. The hosts module has further checks.
#
# A configuration cannot read its own state, so each fact stores the time of the plan that last changed it. If that is
# not the current plan, the fact was already true after the last successful apply.

locals {
  facts = merge(
    { applied = true, domain = var.domain, ssh_public_key = local.ssh_public_key },
    { for region in keys(var.regions) : "region ${region}" => true },
  )
  unchanged = merge(
    { for key in keys(local.facts) : key => try(terraform_data.fact[key].input != plantimestamp(), true) },
    { for key in keys(local.admin_facts) : key => try(terraform_data.admin_fact[key].input != plantimestamp(), true) },
  )

  kept_regions     = [for region in keys(var.regions) : region if local.unchanged["region ${region}"]]
  stopping_regions = [for region in local.kept_regions : region if terraform_data.started[region].input == plantimestamp()]
  replaced_regions = setintersection(local.stopping_regions, module.mesh.replaced_hosts)
  resized_regions  = setsubtract(local.stopping_regions, local.replaced_regions)

  # A removed network leaves no fact behind. It shows in the number of networks before the edit exceeding those that stay.
  admin_facts = merge(
    { "recorded admin_cidrs" = true },
    { for cidr in local.admin_cidrs : "admin ${cidr}" => true },
    { for count in range(length(local.admin_cidrs) + 1) : "more than ${count} admins" => length(local.admin_cidrs) > count },
  )
  kept_admin_cidrs = length([for cidr in local.admin_cidrs : cidr if local.unchanged["admin ${cidr}"]])
  drops_admin_cidr = local.unchanged["recorded admin_cidrs"] && (
    local.unchanged["more than ${local.kept_admin_cidrs} admins"] == (length(local.admin_cidrs) > local.kept_admin_cidrs)
  )

  # The apply resolves the objections of which the mesh is unsure.
  objections = [for objection in flatten(data.iapmesh_disruption.now[*].objections) : objection.text if !objection.unsure]

  losses = [
    {
      applies = length(local.kept_regions) < 2
      name    = "regions other than ${join(", ", keys(var.regions))}"
      text    = "This plan keeps fewer than two of the current regions, so the mesh could lose its quorum. Add the new regions in one apply, and remove the old regions in the next."
    },
    {
      applies = length(local.resized_regions) > 0 && length(local.stopping_regions) > 1 || length(local.stopping_regions) == 1 && length(local.kept_regions) < 3
      name    = "quorum without ${join(", ", local.stopping_regions)}"
      text    = "This plan stops the machines in ${join(", ", local.stopping_regions)} to resize or replace them, and changes another region too, so the mesh could lose its quorum. Change one region at a time: make one edit, run terraform apply, and then go on to the next."
    },
    {
      applies = length(local.objections) > 0
      name    = "nodes in ${join(", ", local.stopping_regions)}"
      text    = "This plan stops the machines in ${join(", ", local.stopping_regions)}. ${join(" ", local.objections)} The apply asks the mesh again, so if you confirm, also set IAPMESH_FORGET=${join(",", local.stopping_regions)}."
    },
    {
      applies = !local.unchanged.domain
      name    = "URLs outside ${var.domain}"
      text    = "With a new domain, the old URLs stop working at once, and sites are disconnected until they have the new entrance. Before you confirm, register https://${local.sign_in_host}/.iapmesh/callback at your identity provider. If the console is enabled, it needs a certificate for its new name."
    },
    {
      applies = local.drops_admin_cidr
      name    = "administration from outside ${join(", ", local.admin_cidrs)}"
      text    = "This plan removes a network from admin_cidrs. Unless this computer's public address is in ${join(" or ", local.admin_cidrs)}, Terraform loses SSH and the API in the middle of the apply. Check the address before you confirm."
    },
  ]

  notes = local.unchanged.ssh_public_key ? [] : [
    "Existing machines may keep the old ssh_public_key, and new machines get only the new key. Keep both keys in your SSH agent until you have replaced every machine, one at a time. Until then, assume that the old key still gives root access.",
  ]

  valid_ssh_key = try(regex("^ssh-(?:ed25519|rsa) AAAA[A-Za-z0-9+/=]+(?: [^\r\n]*)?$", trimspace(var.ssh_public_key)), null)
}

module "losses" {
  source      = "../../modules/losses"
  losses      = local.unchanged.applied ? { for loss in local.losses : loss.name => loss.text if loss.applies } : {}
  notes       = local.unchanged.applied ? local.notes : []
  accept_loss = var.accept_loss
}

resource "terraform_data" "fact" {
  for_each = toset(keys(local.facts))

  input            = plantimestamp()
  triggers_replace = [local.facts[each.key]]

  lifecycle {
    ignore_changes = [input]
  }

  depends_on = [terraform_data.ready]
}

# The module depends on these facts, so that they follow an admin_cidrs that is corrected with -target=module.mesh.
resource "terraform_data" "admin_fact" {
  for_each = toset(keys(local.admin_facts))

  input            = plantimestamp()
  triggers_replace = [local.admin_facts[each.key]]

  lifecycle {
    ignore_changes = [input]
  }
}

# Records the plan that last resized or replaced each machine. The module depends on this resource, so the record
# survives an apply in which the module refuses to give up the machine.
resource "terraform_data" "started" {
  for_each = var.regions

  input            = plantimestamp()
  triggers_replace = { size = each.value, machine_id = local.machine_ids[each.key] }

  lifecycle {
    ignore_changes = [input]
  }
}

# Read only by a plan that stops a machine, because the first plan has no mesh to ask.
data "iapmesh_disruption" "now" {
  count = local.unchanged.applied && length(local.stopping_regions) > 0 ? 1 : 0

  stop  = local.resized_regions
  erase = local.replaced_regions
}

# Asks the mesh again just before a resize, because the plan may be old. Terraform destroys this resource before it updates
# the machine, and keeps the machine as it is if that fails. The hosts module does the same for a replacement.
resource "terraform_data" "resize" {
  for_each = var.regions

  input            = { profile = local.profile, machine_id = terraform_data.started[each.key].triggers_replace.machine_id }
  triggers_replace = each.value

  provisioner "local-exec" {
    when        = destroy
    interpreter = ["bash"]
    command     = "${path.module}/resize.sh"
    environment = { PROFILE = pathexpand(self.input.profile), NODE = each.key }
  }

  depends_on = [terraform_data.admin_fact]
}

# This is not a validation of the variable, because Terraform would print the rejected value, which may be a private key.
resource "terraform_data" "ssh_public_key" {
  input = local.valid_ssh_key

  lifecycle {
    precondition {
      condition     = local.valid_ssh_key != null
      error_message = "ssh_public_key must be the single line in an Ed25519 or RSA .pub file, such as \"ssh-ed25519 AAAA…\". It must not be a path or a private key."
    }
  }
}

# Records the name with which the machines were created.
resource "terraform_data" "name" {
  input = var.name

  lifecycle {
    ignore_changes = [input]

    postcondition {
      condition     = self.input == var.name
      error_message = "A new name would replace the cloud resources that the mesh runs on. Keep name = \"${self.input}\", or run terraform destroy first."
    }
  }

  depends_on = [module.mesh.profile]
}
