resource "iapmesh_route" "build" {
  name  = "build"
  hosts = ["build.ssh.example.com"]
  upstreams = [{
    url      = "ssh://10.0.0.4:22"
    region   = "eu-west"
    host_key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f"
  }]
  ssh                = { accounts = ["deploy"] }
  identity_providers = [iapmesh_identity_provider.okta.name]
  allow              = [{ groups = ["okta/engineering"] }]
}

data "iapmesh_ssh_ca" "build" {
  route = iapmesh_route.build.name
}

# Store it on the server, in the file that TrustedUserCAKeys names.
output "iapmesh_ca_pub" {
  value = data.iapmesh_ssh_ca.build.trusted_user_ca_keys
}
