# Edits that can lose the quorum, data or access fail the plan until the user confirms them in accept_loss. The name of
# a loss has the new value, so that a confirmation does not also accept the next edit of the same input.

locals {
  controls_remaining = length([for key in keys(local.places) : key if local.as_before[key] || local.as_before["node ${key}"]])
  controls_removed   = local.controls_before - local.controls_remaining
  control_names      = join(", ", [for key in keys(local.places) : replace(key, " ", "-")])
  control_moves = join("", [
    for key, place in local.places : "; move ${replace(key, " ", "-")}${local.known.subnets ? " to ${place[0]}" : ""}"
    if !local.as_before[key] && local.as_before["node ${key}"]
  ])

  balancer_names = { for region, inputs in local.region_inputs : region => join(", ", concat(
    [inputs.balancer[0] ? "internal" : "public"], sort(coalesce(inputs.balancer[1], [])),
  )) }
  entrance_name = try("${var.entrance.name} in ${var.entrance.zone_id}", "null")

  possible_losses = concat(
    [
      {
        applies = local.as_before["applied"] && local.controls_removed > 0 && !local.domain_edited
        name    = "delete ${local.controls_removed} of ${local.controls_before} control disks, leaving ${local.control_names}"
        text    = "This plan deletes the disk of each removed or renamed control node, including its audit log. A node that is still in the mesh keeps its vote, so the mesh can lose its quorum for good. For each of these nodes, first run iapmesh delete node, which removes the vote and checks that the audit records have another copy. Then confirm the loss. See \"Remove or move control nodes\" in the module's README."
      },
      {
        applies = local.as_before["applied"] && 2 * local.controls_kept <= local.controls_before && !local.domain_edited && !var.skip_plan_checks
        name    = "stop ${local.controls_before - local.controls_kept} of ${local.controls_before} control nodes, leaving ${local.control_names}${local.control_moves}"
        text    = "Only ${local.controls_kept} of ${local.controls_before} control nodes would keep their name and subnet, so the mesh would lose its quorum, and perhaps its state and audit log. Change one at a time. Confirm the loss only if the others have already left the mesh, or if you accept an outage while they move."
      },
      {
        applies = local.edited.zone_id
        name    = local.known.zone_id ? "set zone_id to ${var.zone_id}" : "change zone_id"
        text    = "A new zone_id deletes the control nodes' DNS records and creates them in the new zone. Nodes cannot reconnect until those names resolve again, so the mesh can lose its quorum. Make sure that every VPC and administrator can resolve the new zone, then confirm the loss. Restart no node until iapmesh status is healthy."
      },
      {
        applies = local.edited.first_region
        name    = local.known.first_region ? "set first_region to ${var.first_region}" : "change first_region"
        text    = "Only control nodes in the new first_region may store the proxies' key, so its weekly rotation stops, and new proxies cannot join once the key expires. Confirm the loss and apply. Then replace the machine of a control node in that region, and assign the rotation to that node. See \"Remove a region\" in the module's README."
      },
      {
        applies = local.edited.entrance && !(local.edited.has_entrance && var.entrance != null) # a first entrance is safe
        name    = local.known.entrance ? "set entrance to ${local.entrance_name}" : "change entrance"
        text    = "Sites that still use the previous entrance cannot reconnect once its DNS record is gone. Keep the old name in hosts until Settings and every site's node.yaml have the new name, and confirm the loss. See \"Sites behind NAT\" in the module's README."
      },
    ],
    [for region in local.edited_regions.balancer : {
      applies = true
      name    = local.known.balancers ? "set load_balancer of ${region} to ${local.balancer_names[region]}" : "change load_balancer of ${region}"
      text    = "Users and sites may be unable to connect through ${region} for several minutes. Changing load_balancer.internal replaces the load balancer, and proxies accept traffic from a new load balancer subnet only after they are replaced. Change one region at a time, or use a maintenance window, and confirm the loss."
    }],
    [for region in local.edited_regions.has_zero_minimum : {
      applies = local.known.minimums ? local.region_inputs[region].has_zero_minimum : true
      name    = local.known.minimums ? "set proxies.min of ${region} to 0" : "change proxies.min of ${region}"
      text    = "With proxies.min = 0, ${region} can lose its last proxy, and routes whose upstreams only that region can reach then fail. Set proxies.min to at least 1, with a value that is known during the plan, or move those routes first and confirm the loss."
    }],
  )
}

module "losses" {
  source = "../losses"

  # Terraform would hide the whole error if an ID came from a sensitive value, such as an SSM parameter.
  losses      = { for loss in local.possible_losses : nonsensitive(loss.name) => loss.text if loss.applies }
  accept_loss = var.accept_loss

  notes = compact([
    length(local.edited_machine_inputs) == 0 ? "" : "Control nodes keep their current ${join(", ", local.edited_machine_inputs)} until you replace their machines, because updating all of them at once would lose the quorum. After this apply, run terraform apply -replace for one aws_instance.control at a time. See \"Replace a control node's machine\" in the module's README.",
    !local.edited.disk_gb || local.disk_shrinks ? "" : "Control nodes use a larger disk_gb only once you replace their machines, one at a time. A disk cannot shrink. See \"Replace a control node's machine\" in the module's README.",
    !local.edited.leave_after ? "" : "leave_after applies only when the mesh is created, because it is a property of the proxies' key. See \"Replace proxies\" in the module's README for how to remove an unreachable proxy sooner.",
  ])
}
