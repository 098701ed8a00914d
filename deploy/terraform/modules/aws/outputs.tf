output "load_balancer" {
  description = "Load balancer details, for creating your own DNS records."
  value       = { dns_name = aws_lb.users.dns_name, zone_id = aws_lb.users.zone_id }
}

output "proxy_security_group_id" {
  description = "ID of the proxies' security group. Allow it to connect to your applications."
  value       = aws_security_group.this["proxy"].id
}

output "node_security_group_id" {
  description = "ID of the security group shared by all nodes. Add a rule for port 9464 to let Prometheus scrape them."
  value       = aws_security_group.this["node"].id
}

output "entrance" {
  description = "Tunnel endpoint to set as entrance in Settings and in each site's node.yaml. Null if var.entrance is not set."
  value       = one([for entrance in var.entrance[*] : "${entrance.name}:443"])
}

output "roles" {
  description = "The control and proxy IAM roles, each with its name and arn. Attach your own policies to them, or reference them in a bucket or key policy."
  value       = { for kind, role in aws_iam_role.node : kind => { name = role.name, arn = role.arn } }
}
