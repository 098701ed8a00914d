output "nodes" {
  description = "Nodes and their addresses, keyed by name."
  value = {
    for name, node in local.nodes : name => {
      region = node.region, mesh = node.mesh, proxy = node.proxy, ops = node.ops
    }
  }
  depends_on = [terraform_data.node]
}

output "profile" {
  description = "Path to the administrator profile, for iapmesh --profile."
  value       = local.common.profile
  depends_on  = [terraform_data.node]
}

output "bootstrap_key_file" {
  description = "Path to the bootstrap key file, which has mode 0600."
  value       = local.common.key_file
  depends_on  = [terraform_data.node]
}
