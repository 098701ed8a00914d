# Terraform cannot order the instances of one resource. So one resource, rollout, changes all machines, one at a time. The
# resources node and mesh only act when they are destroyed. They cannot fail when they are created: Terraform would then skip that action.

locals {
  mesh = { trust_domain = var.trust_domain, profile = pathexpand(var.profile), timeout = var.timeout_seconds }
  # A machine stores this id. Nothing is ever removed from a machine that has another one.
  owned = { for name, node in local.nodes : name => merge(node, { owner = terraform_data.node[name].id }) }

  reserved_keys = ["name", "region", "roles", "data_dir", "join", "dial_out"]
}

resource "terraform_data" "node" {
  for_each = toset(keys(var.hosts))

  input = { mesh = local.mesh, node = local.nodes[each.key] }
  triggers_replace = concat(
    [local.hosts[each.key].address, local.nodes[each.key].region, local.nodes[each.key].roles],
    [for key, value in local.placed[each.key] : "${key} ${value}"],
  )

  provisioner "local-exec" {
    when        = destroy
    interpreter = ["bash", "${path.module}/scripts/mesh.sh"]
    command     = "remove"
    environment = { SPEC = jsonencode(merge(self.input.mesh, { nodes = { (each.key) = merge(self.input.node, { owner = self.id }) } })) }
  }

  lifecycle {
    precondition {
      condition     = length(module.node_keys.unknown[each.key]) == 0
      error_message = "config has keys that node.yaml does not have: ${join(", ", module.node_keys.unknown[each.key])}."
    }
    precondition {
      condition     = length(setintersection(keys(local.configs[each.key]), local.reserved_keys)) == 0
      error_message = "config must not have the keys that the module sets: ${join(", ", local.reserved_keys)}."
    }
  }
}

# A revocation after this time is one of this machine. An earlier one is of a node that it has replaced.
resource "terraform_data" "trusted_since" {
  for_each = toset(keys(var.hosts))

  input            = plantimestamp()
  triggers_replace = [terraform_data.node[each.key].id, local.nodes[each.key].ssh.host_key]

  lifecycle {
    ignore_changes = [input]
  }
}

# Is destroyed before the nodes, and only with all of them. The last control node cannot leave, so this ends the mesh.
resource "terraform_data" "mesh" {
  input = merge(local.mesh, { nodes = local.owned })

  provisioner "local-exec" {
    when        = destroy
    interpreter = ["bash", "${path.module}/scripts/mesh.sh"]
    command     = "destroy"
    environment = { SPEC = jsonencode(self.input) }
  }
}

# If it fails, the next apply runs it again.
resource "terraform_data" "rollout" {
  triggers_replace = merge(local.mesh, { nodes = { for name, node in local.owned : name => merge(
    node, local.contents[name], { trusted_since = terraform_data.trusted_since[name].output },
  ) } })

  provisioner "local-exec" {
    interpreter = ["bash", "${path.module}/scripts/mesh.sh"]
    command     = "rollout"
    environment = { SPEC = jsonencode(self.triggers_replace) }
  }

  depends_on = [terraform_data.mesh]
}
