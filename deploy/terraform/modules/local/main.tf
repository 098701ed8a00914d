# A whole mesh on this machine, with real processes and only Terraform's builtin provider. `iapmesh init` writes the bootstrap key to a
# file of mode 0600, and the nodes read it there. Terraform never reads it, so no plan and no state contains it.

locals {
  nodes = {
    for name, node in var.nodes : name => {
      name   = name
      region = node.region
      dir    = "${var.data_dir}/${name}"
      mesh   = "127.0.0.1:${node.port}"
      gossip = "127.0.0.1:${node.port + 1}"
      proxy  = "127.0.0.1:${node.port + 2}"
      ops    = "127.0.0.1:${node.port + 3}"
    }
  }
  common = {
    script    = "${abspath(path.module)}/scripts/node.sh"
    binary    = abspath(var.binary)
    data_dir  = var.data_dir
    key_file  = "${var.data_dir}/bootstrap.key"
    profile   = "${var.data_dir}/admin.json"
    domain    = var.trust_domain
    cert_file = try(var.certificate.cert_file, "")
    key_pem   = try(var.certificate.key_file, "")
  }
}

# Is created first and destroyed last: whatever has failed, none of the mesh's files are left behind.
resource "terraform_data" "data_dir" {
  input            = local.common
  triggers_replace = var.data_dir

  provisioner "local-exec" {
    command     = "\"$NODE_SCRIPT\" prepare"
    environment = { for k, v in self.input : "NODE_${upper(k)}" => v }
  }
  # A destroy provisioner can only read self, so input has everything that it needs.
  provisioner "local-exec" {
    when        = destroy
    command     = "\"$NODE_SCRIPT\" remove"
    environment = { for k, v in self.input : "NODE_${upper(k)}" => v }
  }
}

resource "terraform_data" "node" {
  for_each = local.nodes

  input            = merge(local.common, each.value)
  triggers_replace = each.value # without local.common: a new binary must not replace all nodes at once

  provisioner "local-exec" {
    command = "\"$NODE_SCRIPT\" start"
    environment = merge({ for k, v in self.input : "NODE_${upper(k)}" => v }, {
      NODE_JOIN = join(",", [for name, node in local.nodes : node.mesh if name != each.key])
    })
  }
  provisioner "local-exec" {
    when        = destroy
    command     = "\"$NODE_SCRIPT\" leave"
    environment = { for k, v in self.input : "NODE_${upper(k)}" => v }
  }

  depends_on = [terraform_data.data_dir]
}

# Is created last and destroyed first. While its file exists, a node that is destroyed leaves the mesh. Without it, the whole mesh ends.
resource "terraform_data" "mesh" {
  input            = "${var.data_dir}/.mesh"
  triggers_replace = var.data_dir

  provisioner "local-exec" {
    command     = "touch \"$FILE\""
    environment = { FILE = self.input }
  }
  provisioner "local-exec" {
    when        = destroy
    command     = "rm -f \"$FILE\""
    environment = { FILE = self.input }
  }

  depends_on = [terraform_data.node]
}
