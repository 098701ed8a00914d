# This module only renders user data and creates no resources. Any change to the output, even to a comment in start.sh,
# can replace users' machines.

locals {
  own_start = var.start_script == null
  given     = merge({ listen = null, advertise = null }, var.config)

  ports  = merge({ mesh = 7443, gossip = 7946 }, contains(var.roles, "proxy") ? { proxy = 443 } : {})
  listen = merge({ for key, port in local.ports : key => "0.0.0.0:${port}" }, { ops = "127.0.0.1:9464" }, local.given.listen)
  advertise = merge(
    { for key, port in local.ports : key => "@ADDRESS@${try(regex(":[0-9]+$", local.listen[key]), ":${port}")}" }, local.given.advertise,
  )

  public_keys = [for key in var.key[*] : trimspace(key) if can(regex("^iapj_[0-9A-Za-z_]+$", trimspace(key)))]

  by_token      = var.token_command != null
  token_command = "/etc/iapmesh/token-command"
  join = merge(
    { addresses = var.join_addresses, key = { file = "/etc/iapmesh/join.key" } },
    [for key in local.public_keys : { key = { text = key }, token = { command = ["bash", "-eo", "pipefail", local.token_command] } }]...
  )

  # A node that joins with a token has no key to fetch, so remove that step from the script.
  start_script = !local.by_token ? file("${path.module}/start.sh") : replace(
    file("${path.module}/start.sh"), "/(?s)# The key may not exist yet.*?\\tfi/", "systemctl start --no-block iapmesh # if it fails, systemd tries again",
  )

  node_yaml = yamlencode(merge({
    name   = var.name
    region = var.region
    roles  = var.roles
    join   = local.join
  }, var.config, { for key, value in { listen = local.listen, advertise = local.advertise } : key => value if local.own_start }))

  commands = concat(
    [for name, text in { address = var.address_command, key = var.key_command, setup = var.setup_command } :
      { path = "/etc/iapmesh/${name}-command", permissions = "0600", content = text } if local.own_start && !(name == "key" && local.by_token)
    ],
    [for text in var.token_command[*] : { path = local.token_command, permissions = "0644", content = text }],
  )
  environment = merge(
    var.environment, { PACKAGE_URL = var.package.url, PACKAGE_SHA256 = var.package.sha256 },
    { for key, value in { OPS_ADDRESS = local.listen.ops, TIMEOUT_SECONDS = var.timeout_seconds } : key => value if local.own_start },
  )

  user_data = "#cloud-config\n${yamlencode(merge({
    write_files = concat(var.files, local.commands, [
      { path = "/etc/iapmesh/node.yaml", permissions = "0644", content = local.node_yaml },
      { path = "/usr/local/sbin/iapmesh-start", permissions = "0755", content = coalesce(var.start_script, local.start_script) },
    ])
    runcmd = [concat(["env"], [for k, v in local.environment : "${k}=${v}"], ["/usr/local/sbin/iapmesh-start"])]
  }, length(var.ssh_keys) > 0 ? { ssh_authorized_keys = var.ssh_keys } : {}))}"
}

module "node_keys" {
  source  = "../node-keys"
  configs = { config = var.config }
}
