output "load_balancer" {
  description = "For DNS records that the module does not make."
  value       = { dns_name = aws_lb.users.dns_name, zone_id = aws_lb.users.zone_id }
}

output "proxy_security_group_id" {
  description = "Let it connect to your applications."
  value       = aws_security_group.this["proxy"].id
}

output "node_security_group_id" {
  description = "Of all nodes. Add a rule for port 9464, so that Prometheus can connect."
  value       = aws_security_group.this["node"].id
}

output "entrance" {
  description = "For entrance in Settings, and in the node.yaml of sites. Null without the variable entrance."
  value       = one([for entrance in var.entrance[*] : "${entrance.name}:443"])
}

output "roles" {
  description = "The IAM roles of the machines, control and proxy, each with its name and arn. Attach your own policies to them, or name them in a bucket or key policy."
  value       = { for kind, role in aws_iam_role.node : kind => { name = role.name, arn = role.arn } }
}
