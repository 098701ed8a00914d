# Detects edits that leave users or a site without a proxy. A site is a region with proxies that have dial_out or
# private_routes.
#
# checks.tf explains the facts. Their keys must not depend on regions or addresses, which may be unknown during the plan.

locals {
  proxies      = { for name, host in local.hosts : name => host if contains(host.roles, "proxy") }
  may_be_site  = [for name, host in var.hosts : name if length(setintersection(keys(host), ["dial_out", "private_routes"])) > 0]
  site_hosts   = [for name in local.may_be_site : name if length(local.placed[name]) > 0]
  sites        = distinct([for name in local.site_hosts : local.hosts[name].region])
  is_private   = { for name, host in local.proxies : name => host.private_routes != null && host.private_routes != "" }
  public_hosts = [for name in keys(local.proxies) : name if length(local.placed[name]) == 0]

  proxy_facts = merge(
    {
      # States from 0.7 and earlier have none of these facts.
      "recorded for warnings" = true
      "proxies"               = { for name, host in local.proxies : name => [host.region, local.owners[name]] }
      "private proxies"       = [for name, private in local.is_private : name if private]
      "has a public proxy"    = length(local.public_hosts) > 0
    },
    # A removed host leaves no fact behind, so a removed site can only be detected by counting.
    { for count in range(length(local.may_be_site) + 1) : "more than ${count} sites" => length(local.sites) > count },
    merge([for name in local.may_be_site : {
      "site ${name}: member"   = [local.hosts[name].region, local.owners[name], length(local.placed[name]) > 0]
      "site ${name}: address"  = local.addresses[name]
      "site ${name}: host key" = local.nodes[name].ssh.host_key
      "site ${name}: contents" = [
        local.placed[name], local.settings[name], local.hosts[name].https_proxy,
        local.contents[name].package.sha256, local.contents[name].files,
      ]
    }]...),
  )
  recorded      = local.as_before["recorded for warnings"]
  same_proxies  = local.as_before["proxies"]
  keeps_proxies = local.same_proxies && length(setintersection(keys(local.proxies), local.replaced)) == 0
  # The values with which each proxy was added. Unlike the facts, older states have them, and a failed apply keeps them.
  created_with = { for name in keys(local.proxies) : name => {
    region = terraform_data.node[name].triggers_replace[1]
    placed = slice(terraform_data.node[name].triggers_replace, 3, length(terraform_data.node[name].triggers_replace))
  } }
  is_new = { for name, since in terraform_data.trusted_since : name => since.input == plantimestamp() }

  # A site is kept if one of its hosts stays. A site is lost if there were more sites than are kept.
  kept_site_hosts = [for name in local.may_be_site : name
    if(local.as_before["site ${name}: member"] && !contains(local.replaced, name) ? length(local.placed[name]) > 0 : false)
  ]
  kept_sites = length(distinct([for name in local.kept_site_hosts : local.hosts[name].region]))
  loses_site = !local.recorded || local.keeps_proxies ? false : (
    local.as_before["more than ${local.kept_sites} sites"] == (length(local.sites) > local.kept_sites)
  )

  stopping_site_hosts = [for name in local.may_be_site : name if(
    local.recorded ? local.as_before["site ${name}: member"] && (
      !local.as_before["site ${name}: contents"] || !(local.as_before["site ${name}: address"] || local.as_before["site ${name}: host key"])
    ) : local.is_new[name] ? false : join(" ", local.created_with[name].placed) != join(" ", [for key, value in local.placed[name] : "${key} ${value}"])
  )]
  stopping_only_proxies = [for name in local.stopping_site_hosts : name if length(local.placed[name]) > 0 && length([
    for host in local.proxies : host if host.region == local.hosts[name].region
  ]) == 1]

  changes_privacy = local.as_before["private proxies"] ? false : anytrue([for name, created in local.created_with : (
    local.is_new[name] ? false : created.region != local.hosts[name].region ? local.same_proxies :
    anytrue([for value in created.placed : can(regex("^private_routes .", value))]) != local.is_private[name]
  )])

  loses_public_proxies = !local.recorded || local.keeps_proxies ? false : (
    alltrue([for name in local.public_hosts : local.is_new[name]]) &&
    local.as_before["has a public proxy"] == (length(local.public_hosts) > 0)
  )

  proxy_losses = [
    {
      applies = local.loses_site && !var.skip_plan_checks
      name    = length(local.kept_site_hosts) == 0 ? "all sites" : "sites without ${join(", ", local.kept_site_hosts)}"
      text    = "A site keeps none of its proxies, because its hosts are all removed, renamed, replaced or moved to another region. Its routes would fail until a proxy joins its region again. Keep one of its hosts unchanged until the next apply. If you are closing the site, first move or delete its routes, and then confirm. If another module has proxies at the site, set skip_plan_checks."
    },
    {
      applies = local.loses_public_proxies && !var.skip_plan_checks
      name    = "all public proxies"
      text    = "This module keeps none of the proxies that users connect to, so users would lose all access. A renamed or replaced host counts as another machine, and removals happen first. Add the new hosts in one apply, and remove the old ones in the next. If another module has such proxies, set skip_plan_checks."
    },
  ]

  notes = length(local.stopping_only_proxies) == 0 ? [] : [
    "These hosts must restart or rejoin, and each is the only proxy of its site in this module: ${join(", ", local.stopping_only_proxies)}. The site's routes fail until the proxy is back. To avoid the outage, add a second host to the site.",
  ]
}
