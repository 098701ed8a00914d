# Runs a complete mesh as local processes, using only Terraform's built-in provider. `iapmesh init` writes the bootstrap
# key to a file with mode 0600, which the nodes read. Terraform never reads the key, so it appears in no plan or state.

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

# This resource is created first and destroyed last, so that the mesh's files are cleaned up even after a failure.
resource "terraform_data" "data_dir" {
  input            = local.common
  triggers_replace = var.data_dir

  provisioner "local-exec" {
    command     = "\"$NODE_SCRIPT\" prepare"
    environment = { for k, v in self.input : "NODE_${upper(k)}" => v }
  }
  # A destroy provisioner can refer only to self, so input contains all the values that it needs.
  provisioner "local-exec" {
    when        = destroy
    command     = "\"$NODE_SCRIPT\" remove"
    environment = { for k, v in self.input : "NODE_${upper(k)}" => v }
  }
}

resource "terraform_data" "node" {
  for_each = local.nodes

  input            = merge(local.common, each.value)
  triggers_replace = each.value # excludes local.common, so that a new binary does not replace all nodes at once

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

# This resource is created last and destroyed first. While its marker file exists, destroying a node removes that node
# from the mesh. Once the file is gone, the whole mesh is being torn down.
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
