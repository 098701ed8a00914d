output "service" {
  description = "Name of the user-facing Service, if the nodes are proxies."
  value       = helm_release.this.name
}

output "join_address" {
  description = "Address at which other nodes join. Without nodes_domain, it works only inside the cluster."
  value       = "${coalesce(var.nodes_domain, "${helm_release.this.name}-nodes.${helm_release.this.namespace}.svc")}:7443"
}

output "profile_command" {
  description = "Command that writes the first administrator's profile to admin.json. Null if the nodes join a mesh."
  value = var.join != null ? null : join(" ", [
    "(umask 077; kubectl get secret -n ${helm_release.this.namespace} ${helm_release.this.name}-admin",
    "-o jsonpath='{.data.admin\\.json}' | base64 -d >admin.json)",
  ])
}
