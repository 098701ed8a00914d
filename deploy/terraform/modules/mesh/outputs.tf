output "secrets" {
  description = "ARNs in Secrets Manager: administrator, control, proxies."
  value       = { for name, secret in aws_secretsmanager_secret.this : name => secret.arn }
}

output "regions" {
  description = "The load balancer, the IAM roles and the security groups of each region. The security group of the proxies must be able to connect to your applications."
  value       = module.region
}

output "entrance" {
  description = "For entrance in Settings, and in the node.yaml of sites. Null without the variable entrance."
  value       = one([for entrance in var.entrance[*] : "${entrance.name}:443"])
}

output "roles" {
  description = "The IAM roles of each region, control and proxy, each with its name and arn. Attach your own policies to them, or name them in a bucket or key policy."
  value       = { for name, region in module.region : name => region.roles }
}
