# Finds the inputs that a plan changes. control.tf explains how a plan detects a change.

locals {
  # Control nodes ignore these inputs until their machines are replaced.
  machine_inputs = {
    console             = var.console
    control_config      = var.control_config
    dns_challenge_zones = var.dns_challenge_zones
    instance_type       = var.instance_type
    package             = var.package
    ssh_keys            = sort(var.ssh_keys)
  }
  inputs = merge(local.machine_inputs, {
    disk_gb      = var.disk_gb
    domain       = var.domain
    entrance     = var.entrance
    has_entrance = var.entrance != null
    first_region = var.first_region
    leave_after  = var.leave_after
    zone_id      = var.zone_id
  })

  # The settings of each region, with their defaults.
  balancers = { for name, region in var.regions : name => merge({ internal = null, subnet_ids = [] }, region.load_balancer) }
  region_inputs = { for name, region in var.regions : name => {
    ami_id           = lookup(var.ami_ids, name, null)
    balancer         = [coalesce(tobool(local.balancers[name].internal), false), toset(local.balancers[name].subnet_ids)]
    has_zero_minimum = tonumber(merge({ min = null }, region.proxies).min) == 0
  } }

  # Terraform postpones a check to the apply if it uses a value that is unknown in the plan, such as the ID of a new
  # zone, and the apply would already delete resources. Checks therefore use these values only if local.known says so.
  maybe_unknown = {
    balancers    = values(local.region_inputs)[*].balancer
    disk_gb      = var.disk_gb
    entrance     = var.entrance
    first_region = var.first_region
    minimums     = values(local.region_inputs)[*].has_zero_minimum
    subnets      = local.control_nodes
    zone_id      = var.zone_id
  }
  # The fact's value is always "" once it is known, so the fact changes only in a plan where the value is unknown. It is
  # also new in a state from release 0.8, and so tells whether the state has the bits of disk_gb.
  known_facts = { for name, value in local.maybe_unknown : "known ${name}" => substr(sha1(jsonencode(value)), 0, 0) }
  known       = { for name in keys(local.maybe_unknown) : name => local.as_before["known ${name}"] }

  # A fact that is new looks like a fact that has changed. The facts whose value is true tell them apart: they record
  # that the module already tracked the inputs, the region or the node.
  edit_facts = merge(
    { inputs = true },
    local.known_facts,
    { for name, value in local.inputs : "input ${name}" => jsonencode(value) },
    { for region in keys(var.regions) : "region ${region}" => true },
    merge([for region, inputs in local.region_inputs : { for name, value in inputs : "input ${name} in ${region}" => jsonencode(value) }]...),
    { for key in keys(local.places) : "node ${key}" => true },
  )

  edited = { for name in keys(local.inputs) : name => local.as_before["inputs"] && !local.as_before["input ${name}"] }
  edited_regions = { for name in ["ami_id", "balancer", "has_zero_minimum"] : name => [
    for region in keys(var.regions) : region if local.as_before["region ${region}"] && !local.as_before["input ${name} in ${region}"]
  ] }
  edited_machine_inputs = concat(
    [for name in keys(local.machine_inputs) : name if local.edited[name]],
    [for region in local.edited_regions.ami_id : "image in ${region}" if length(local.control_nodes[region]) > 0],
  )
}
