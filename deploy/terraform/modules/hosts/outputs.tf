output "profile" {
  description = "Path to the profile, for the provider and iapmesh --profile. Resources that depend on it wait until all nodes are ready."
  value       = pathexpand(var.profile)
  depends_on  = [terraform_data.rollout]
}

# This output does not depend on the module's resources, because they would inherit create_before_destroy from any
# machine template that uses it.
output "join_addresses" {
  description = "HOST:PORT of the control nodes, for joining nodes that this module does not manage."
  value       = concat(var.join_addresses, local.control_addresses)
}

output "proxy_addresses" {
  description = "HOST:PORT at which users reach each proxy, for DNS or a load balancer."
  value       = { for name, host in local.hosts : name => local.advertise[name].proxy if contains(host.roles, "proxy") && host.dial_out != true }
  depends_on  = [terraform_data.rollout]
}

# This output does not depend on the module's resources, so that it can be set in Settings before the first site joins.
output "entrance" {
  description = "Tunnel endpoint to set as entrance in Settings. Null if var.entrance is not set."
  value       = local.entrance
}

output "entrance_targets" {
  description = "HOST:PORT of the proxies that the tunnel endpoint must point to, through DNS or a TCP load balancer."
  value       = { for name, host in local.hosts : name => local.advertise[name].proxy if contains(host.roles, "proxy") && length(local.placed[name]) == 0 }
  depends_on  = [terraform_data.rollout]
}

output "replaced_hosts" {
  description = "Names of the hosts whose machine_id the current plan changes, for erase in the provider's iapmesh_disruption."
  value       = local.replaced
}
