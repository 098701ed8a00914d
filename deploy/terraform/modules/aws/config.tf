# Merges control_config and proxy_config into the module's node.yaml. The user's entries take precedence.
#
# Until release 0.6, a user's field replaced the module's field entirely. Any configuration that worked that way must
# render the same text, because a change in user data replaces all proxies. See
# docs/decisions/0140-aws-merges-only-incomplete-listeners.md.

locals {
  user_config = merge({ for name in keys(var.control_nodes) : name => var.control_config }, { "" = var.proxy_config })
  replaced    = { for name, own in local.own_config : name => merge({ dial_out = false }, own, local.user_config[name]) }

  # A node needs listen.mesh to start, a proxy also needs listen.proxy, and start.sh waits for listen.ops. A listen map
  # with all of these is complete and is not merged, so that users can omit the other listeners. A node with dial_out
  # must have no listeners.
  listen_is_complete = { for name, config in local.replaced : name => config.dial_out == true || length(setsubtract(
    concat(["mesh", "ops"], contains(flatten([config.roles]), "proxy") ? ["proxy"] : []), keys(merge({}, config.listen)),
  )) == 0 }

  merged_listen = { for name, config in local.replaced : name => merge(
    { for key, value in local.own_config[name].listen : key => value if !local.listen_is_complete[name] },
    { for key, value in local.console_listen : key => value if name != "" },
    config.listen,
  ) }

  # Only listeners on a wildcard address need an advertise entry, so the module adds entries only for those.
  wildcard_listeners = { for name, listen in local.merged_listen : name => [
    for key, address in listen : key if length(regexall("^\"(0\\.0\\.0\\.0|\\[::\\])?:", jsonencode(address))) > 0
  ] }
  missing_advertise = { for name, config in local.replaced : name => {
    for key, value in local.own_config[name].advertise : key => value
    if contains(local.wildcard_listeners[name], key) && !contains(keys(merge({}, config.advertise)), key)
  } }

  # Keep the module's rotate entry for the key "proxies" unless control_config defines its own. Proxies have no rotate
  # entries to merge.
  user_rotate = [for entry in flatten([merge({ rotate = null }, var.control_config).rotate]) : entry if entry != null]
  merged_rotate = { for name in keys(var.control_nodes) : name => concat(local.user_rotate, [
    for entry in local.own_config[name].rotate : entry if !contains([for given in local.user_rotate : try(given.key, "")], entry.key)
  ]) }

  control_fields = { for name in keys(var.control_nodes) : name => merge(local.dns_challenge_config, {
    rotate = local.merged_rotate[name]
    audit  = merge({ keep_bytes = var.disk_gb * 500000000 }, try(var.control_config.audit, {}))
  }) }

  node_config = { for name, own in local.own_config : name => merge(
    own,
    local.user_config[name],
    { listen = local.merged_listen[name] },
    { for missing in [local.missing_advertise[name]] : "advertise" => merge(missing, local.replaced[name].advertise) if length(missing) > 0 },
    merge(local.control_fields, { "" = {} })[name],
  ) }
}
