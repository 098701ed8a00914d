# TestReleaseRunsOnHostsFromCreateThroughUpgradeToDestroy writes the variables.

variable "hosts" { type = any }
variable "guests" { type = any }
variable "package" { type = map(string) }
variable "log_level" { type = string }

locals {
  files = { "apps.crt" = "apps.pem", "apps.key" = "apps-key.pem" }
  tls   = { certificates = [{ cert_file = "/etc/iapmesh/files/apps.crt", key_file = "/etc/iapmesh/files/apps.key" }] }
}

module "mesh" {
  source       = "./modules/hosts"
  trust_domain = "mesh.example.com"
  profile      = "prod.json"
  package      = var.package
  ssh          = { user = "admin", identity_file = "id", config_file = "/dev/null" }
  hosts        = var.hosts
  files        = local.files
  config       = { tls = local.tls, log = { level = var.log_level } }
}

# Another team's machines join the mesh.
module "guests" {
  source         = "./modules/hosts"
  join_addresses = module.mesh.join_addresses
  profile        = module.mesh.profile
  package        = var.package
  ssh            = { user = "root", identity_file = "id", known_hosts_file = "known_hosts", config_file = "/dev/null" }
  hosts          = var.guests
  files          = local.files
}
