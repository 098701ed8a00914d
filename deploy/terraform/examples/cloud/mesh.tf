# Installs the mesh on the machines from your cloud's file. The README lists the locals that this file and the cloud's
# file give each other.

terraform {
  required_version = ">= 1.11"
}

locals {
  ssh_public_key = terraform_data.ssh_public_key.input
  startup_script = file("${path.module}/demo.sh")
  disk_gb        = 50
  profile        = "~/.config/iapmesh/profiles/terraform-${terraform_data.trust_domain.input}.json"

  machine_cidrs = [for address in local.addresses : "${address}/32"]
  admin_cidrs   = distinct(var.admin_cidrs)
  firewall = merge(
    {
      http       = { protocol = "tcp", port = 80, cidrs = ["0.0.0.0/0"] }
      https      = { protocol = "tcp", port = 443, cidrs = ["0.0.0.0/0"] }
      ssh        = { protocol = "tcp", port = 22, cidrs = local.admin_cidrs }
      api        = { protocol = "tcp", port = 7443, cidrs = local.admin_cidrs }
      mesh       = { protocol = "tcp", port = 7443, cidrs = local.machine_cidrs }
      gossip-tcp = { protocol = "tcp", port = 7946, cidrs = local.machine_cidrs }
      gossip-udp = { protocol = "udp", port = 7946, cidrs = local.machine_cidrs }
    },
    { for _ in var.console[*] : "console" => { protocol = "tcp", port = 8443, cidrs = local.admin_cidrs } },
  )

  # proxy_addresses waits for the rollout, so a new region gets traffic only when its node is ready.
  dns_addresses = [for address in module.mesh.proxy_addresses : trimsuffix(address, ":443")]
}

# A mesh cannot change its trust domain, so it keeps the first value of var.domain.
resource "terraform_data" "trust_domain" {
  input = var.domain

  lifecycle {
    ignore_changes = [input]
  }
}

module "mesh" {
  source       = "../../modules/hosts"
  trust_domain = terraform_data.trust_domain.input
  profile      = local.profile
  package      = { file = var.package }
  ssh          = { user = local.ssh_user }
  entrance     = "sites.${var.domain}" # sites connect through port 443, because the mesh port is closed to them

  hosts = { for region in keys(var.regions) : region => {
    address    = local.addresses[region]
    machine_id = terraform_data.resize[region].input.machine_id
    region     = region
    roles      = ["control", "proxy", "aggregator"]
  } }

  accept_loss = var.accept_loss

  files = var.console == null ? {} : { "console.crt" = var.console.cert_file, "console.key" = var.console.key_file }
  config = {
    stop_delay = "1s" # there is no load balancer to wait for
    listen     = merge({ http = "0.0.0.0:80" }, var.console == null ? {} : { console = "0.0.0.0:8443" })
    tls = { certificates = [for _ in var.console[*] : {
      cert_file = "/etc/iapmesh/files/console.crt"
      key_file  = "/etc/iapmesh/files/console.key"
    }] }
  }
}

provider "iapmesh" {
  profile = module.mesh.profile
}
