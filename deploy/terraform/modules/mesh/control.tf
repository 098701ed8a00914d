# Control nodes store the mesh state and the audit log. This file finds out what a plan does to them, and rejects the
# edits that can never work. losses.tf has the edits that the user can confirm.
#
# A configuration cannot read its own state, so each relevant fact is an instance of terraform_data.fact that stores the
# timestamp of the plan that added or changed it. If that timestamp differs from the current plan's, the fact was
# already true after the last successful apply.

locals {
  # Treat control_nodes = null like an omitted attribute.
  control_nodes = { for name, region in var.regions : name => merge({}, merge({ control_nodes = null }, region).control_nodes) }

  # The domain is included because it is part of the DNS name at which a node is reached.
  places = merge([for region, nodes in local.control_nodes : { for name, subnet in nodes : "${region} ${name}" => [subnet, var.domain] }]...)
  # The facts of removed nodes cannot be read, so these thresholds record the previous number of control nodes.
  more_than = { for count in range(32) : "more than ${count}" => length(local.places) > count }

  # A fact only tells whether it has changed, so the disk size is recorded bit by bit. EBS allows up to 2^16 GB.
  disk_bits  = [for bit in range(17) : floor(var.disk_gb / pow(2, bit)) % 2]
  disk_facts = { for bit, value in local.disk_bits : "disk_gb bit ${bit}" => value }

  facts = merge({ applied = true }, local.places, local.more_than, local.disk_facts, local.edit_facts)
  as_before = merge(
    { for key in keys(local.facts) : key => true }, # a refresh-only plan has no instance for a new fact
    { for key, fact in terraform_data.fact : key => fact.input != plantimestamp() },
  )

  controls_before = length([for key, now in local.more_than : key if now == local.as_before[key]])
  controls_kept   = length([for key in keys(local.places) : key if local.as_before[key]])

  # A new domain changes the place of every node. That tells it apart from a state that lacks the domain's fact.
  domain_edited = local.as_before["applied"] && local.controls_kept == 0 && !local.as_before["input domain"]

  disk_gb_before = sum([
    for bit, now in local.disk_bits : pow(2, bit) * (local.as_before["disk_gb bit ${bit}"] ? now : 1 - now)
  ])
  disk_shrinks = local.edited.disk_gb && local.known.disk_gb ? var.disk_gb < local.disk_gb_before : false
}

resource "terraform_data" "fact" {
  for_each = toset(keys(local.facts))

  input            = plantimestamp()
  triggers_replace = [local.facts[each.key]]

  lifecycle {
    ignore_changes = [input]
  }
}

resource "terraform_data" "checks" {
  lifecycle {
    precondition {
      condition     = !local.domain_edited
      error_message = "domain cannot change, because it is the mesh's trust domain and part of every control node's DNS name. Restore the domain, or create a second mesh with the new domain. If you only moved every control node, move one at a time."
    }
    precondition {
      condition     = !local.disk_shrinks
      error_message = "disk_gb cannot go from ${local.disk_gb_before} to ${var.disk_gb}, because EBS cannot shrink a disk. Restore disk_gb. To store less, set control_config.audit.keep_bytes. If an apply failed before it enlarged any disk, plan with -replace for this module's terraform_data.fact[\"known disk_gb\"]."
    }
  }
}
