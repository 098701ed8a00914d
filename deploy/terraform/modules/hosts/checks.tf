# Refuses a plan whose inputs show that it would lose the quorum, the audit log or access. A plan cannot see the live mesh,
# so the scripts also ask `iapmesh check nodes` before they stop a node.
#
# A configuration cannot read its own state, so each relevant fact is an instance of terraform_data.fact that stores the
# timestamp of the plan that added or changed it. If that timestamp differs from the current plan's, the fact was
# already true after the last successful apply.

locals {
  with_role = { for role in ["control", "aggregator"] : role => [for name, host in local.hosts : name if contains(host.roles, role)] }

  facts = merge(
    { "applied" = true, "trust domain" = var.trust_domain, "has an aggregator" = length(local.with_role.aggregator) > 0 },
    { for name in local.with_role.control : "control ${name}: place" => [local.hosts[name].region, contains(local.hosts[name].roles, "proxy")] },
    merge([for role, names in local.with_role : merge(
      { for name in names : "${role} ${name}: address" => local.addresses[name] },
      { for name in names : "${role} ${name}: host key" => local.nodes[name].ssh.host_key },
    )]...),
    { for name in keys(local.machine_ids) : "${name}: has a machine ID" => true },
    local.proxy_facts,
  )
  as_before = merge(
    { for key in keys(local.facts) : key => true }, # a refresh-only plan has no instance for a new fact
    { for key, fact in terraform_data.fact : key => fact.input != plantimestamp() },
  )

  # A fact cannot track the ID, because an apply destroys changed facts first, even if it then keeps the machine.
  had_machine_id = [for name in keys(local.machine_ids) : name if local.as_before["${name}: has a machine ID"]]
  replaced       = [for name, boot in terraform_data.boot : name if contains(local.had_machine_id, name) && boot.input == plantimestamp()]

  # Without machine_id, a host whose address and host key have both changed is considered a different machine.
  keep_role = { for role, names in local.with_role : role => [for name in names : name
    if !contains(local.replaced, name) && (local.as_before["${role} ${name}: address"] || local.as_before["${role} ${name}: host key"])
  ] }

  # New control nodes do not count toward the quorum, because they join after the old machines are gone. At most seven
  # control nodes vote.
  old_controls = [for name in local.with_role.control : name
    if anytrue([for fact in ["place", "address", "host key"] : local.as_before["control ${name}: ${fact}"]])
  ]
  half_of_voters = max(1, ceil(min(length(local.old_controls), 7) / 2))

  # A new host key may mean a new machine, or only a key rotation.
  rekeyed = { for role, names in local.with_role : role => [for name in names : name
    if(contains(local.had_machine_id, name) ? contains(local.replaced, name) : !local.as_before["${role} ${name}: host key"])
  ] }
  replaced_controls = setintersection(local.old_controls, local.replaced)
  rekeyed_controls  = setintersection(local.old_controls, local.rekeyed.control)

  # A module that joins a mesh, or has skip_plan_checks, relies on other modules for control nodes and aggregators.
  has_whole_mesh = var.trust_domain != null && !var.skip_plan_checks

  replaces_quorum = length(local.replaced_controls) > (local.has_whole_mesh && length(local.old_controls) < 3 ? 0 : 1)
  rekeys_quorum   = length(local.rekeyed_controls) >= max(local.half_of_voters, local.has_whole_mesh ? 1 : 2)
  keeps_no_aggregator = length(local.keep_role.aggregator) == 0 && (
    local.as_before["has an aggregator"] == (length(local.with_role.aggregator) > 0)
  )
  rekeys_aggregators = length(local.keep_role.aggregator) > 0 && length(setsubtract(local.keep_role.aggregator, local.rekeyed.aggregator)) == 0

  changes_trust_domain = local.as_before["trust domain"] ? false : (
    length(distinct(compact([terraform_data.trust_domain.input, var.trust_domain]))) > 1
  )

  losses = concat(local.proxy_losses, [
    {
      applies = local.replaces_quorum
      name    = "machines of ${join(", ", local.replaced_controls)}"
      text    = "This plan replaces the machines of these control nodes, so the mesh could lose its quorum and its data: ${join(", ", local.replaced_controls)}. ${length(local.old_controls) < 3 ? "Add control nodes until there are three, in a separate apply. Then replace" : "Replace"} one machine in each apply. If an argument such as the image forces the replacement, add it to the machines' ignore_changes, and use -replace. Confirm only if the machines are already lost, or only their IDs change."
    },
    {
      applies = local.rekeys_quorum && !local.replaces_quorum
      name    = "host keys of ${join(", ", local.rekeyed_controls)}"
      text    = "Half or more of the control nodes get a new host key: ${join(", ", local.rekeyed_controls)}. If this plan replaces their machines, the mesh would lose its quorum, and could lose its data. Change one host in each apply. Confirm if you only rotated the keys."
    },
    {
      applies = local.has_whole_mesh && length(local.keep_role.control) == 0 && !local.replaces_quorum && !local.rekeys_quorum
      name    = "all control nodes"
      text    = "No machine that is a control node now would stay one, so the mesh would lose its quorum. A renamed host counts as another machine. Add the new control nodes in one apply, and remove the old ones in the next. If another module has control nodes, set skip_plan_checks."
    },
    {
      applies = local.has_whole_mesh && local.keeps_no_aggregator
      name    = "the audit log"
      text    = "No machine that is an aggregator now would stay one, so the mesh would lose its audit log. A renamed or replaced host counts as another machine. Add another aggregator in one apply, and remove the old one in the next. If another module has one, set skip_plan_checks. To give up the log, confirm, and also set IAPMESH_ACCEPT_LOSS to the aggregators' names for the apply."
    },
    {
      applies = local.has_whole_mesh && local.rekeys_aggregators
      name    = "the audit log on ${join(", ", local.keep_role.aggregator)}"
      text    = "Every aggregator gets a new host key: ${join(", ", local.keep_role.aggregator)}. If this plan replaces their machines, the audit log on their disks would be lost. Change one aggregator in each apply, after adding a second one if necessary. Confirm if you only rotated the keys."
    },
  ])
}

resource "terraform_data" "fact" {
  for_each = toset(keys(local.facts))

  input            = plantimestamp()
  triggers_replace = [local.facts[each.key]]

  lifecycle {
    ignore_changes = [input]
  }

  depends_on = [terraform_data.rollout]
}

# Records the trust domain with which the module created the mesh.
resource "terraform_data" "trust_domain" {
  input = var.trust_domain

  lifecycle {
    ignore_changes = [input]
  }

  depends_on = [terraform_data.rollout]
}

module "losses" {
  source      = "../losses"
  losses      = local.as_before["applied"] ? { for loss in local.losses : loss.name => loss.text if loss.applies } : {}
  notes       = local.as_before["applied"] ? local.notes : []
  accept_loss = var.accept_loss
}

# These edits cannot be confirmed, because the mesh would refuse them.
resource "terraform_data" "checks" {
  lifecycle {
    precondition {
      condition     = !local.as_before["applied"] || !local.changes_trust_domain
      error_message = "A mesh cannot change its trust domain. Keep trust_domain, or create a second mesh with other hosts and another profile."
    }
    precondition {
      condition     = !local.as_before["applied"] || !local.changes_privacy
      error_message = "A host gains or loses private_routes but keeps its region. A private region stays private, and cannot have ordinary nodes. Give the site's hosts a new region, one at a time, and change its routes to match."
    }
    precondition {
      condition = !local.as_before["applied"] || !local.has_whole_mesh || length(local.with_role.control) > 1 || alltrue([
        for name in local.keep_role.control : local.as_before["control ${name}: place"]
      ])
      error_message = "For another region or other roles, ${join(", ", local.with_role.control)} must leave the mesh and join again, but it is the only control node. Add another one first. If another module has one, set skip_plan_checks."
    }
    precondition {
      condition     = alltrue([for pin in local.pins : pin.host_key != null])
      error_message = "An interrupted apply on another computer did not store the host keys of all new machines. To log in to them again, use -replace on ${join(", ", [for name, pin in local.pins : "terraform_data.first_login[\"${name}\"]" if pin.host_key == null])}."
    }
  }
}

# Fails a destroy that IAPMESH_DESTROY does not confirm. Terraform destroys this resource before all others of the module,
# so a refused destroy leaves their state as it was.
resource "terraform_data" "destroy_guard" {
  input = merge(local.mesh, { nodes = {} })

  provisioner "local-exec" {
    when        = destroy
    interpreter = ["bash", "${path.module}/scripts/mesh.sh"]
    command     = "confirm_destroy"
    environment = { SPEC_0 = base64gzip(jsonencode(self.input)) }
  }

  depends_on = [terraform_data.checks, terraform_data.fact, terraform_data.trust_domain, module.losses]
}
