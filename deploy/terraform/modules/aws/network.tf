# Security groups for the ports listed in docs/deploying.md, and the load balancer and DNS records for user traffic.

locals {
  device_ports = var.devices ? ["8444"] : []

  # Ingress rules, each with a source security group or CIDR block. The map keys only serve as rule names.
  ingress = merge(
    { for port in concat(["80", "443", "9464"], local.device_ports) : "users-${port}" => { to = "proxy", port = port, group = "balancer" } },
    { for i, cidr in local.load_balancer.cidrs : "https-${i}" => { to = "balancer", port = "443", cidr = cidr } },
    { for i, cidr in local.load_balancer.cidrs : "http-${i}" => { to = "balancer", port = "80", cidr = cidr } },
    { for i, cidr in local.load_balancer.cidrs : "device-${i}" => { to = "balancer", port = "8444", cidr = cidr } if var.devices },
    { mesh = { to = "node", port = "7443", group = "node" } },
    { for region, cidr in var.peer_cidrs : "mesh-${region}" => { to = "node", port = "7443", cidr = cidr } },
    # These rules are not in the "node" group, because administrators may share a CIDR block with another region, and
    # AWS rejects duplicate rules.
    merge([for to in ["control", "proxy"] : merge([for port in length(var.ssh_keys) > 0 ? ["22", "7443"] : ["7443"] : {
      for i, cidr in var.administrator_cidrs : "administrators-${to}-${port}-${i}" => { to = to, port = port, cidr = cidr }
    }]...)]...),
    local.console_ingress,
    { for protocol in ["tcp", "udp"] : "gossip-${protocol}" => { to = "node", port = "7946", protocol = protocol, group = "node" } },
    merge([for protocol in ["tcp", "udp"] : {
      for region, cidr in var.peer_cidrs : "gossip-${protocol}-${region}" => { to = "control", port = "7946", protocol = protocol, cidr = cidr }
    }]...),
  )
}

# All nodes belong to the "node" group, and also to "control" or "proxy" depending on their role.
resource "aws_security_group" "this" {
  for_each = toset(["balancer", "node", "control", "proxy"])

  region      = var.region
  vpc_id      = var.vpc_id
  name_prefix = "${var.name}-${each.key}-"
  description = "${var.name}: ${each.key}"
}

resource "aws_vpc_security_group_ingress_rule" "this" {
  for_each = local.ingress

  region                       = var.region
  security_group_id            = aws_security_group.this[each.value.to].id
  ip_protocol                  = try(each.value.protocol, "tcp")
  from_port                    = each.value.port
  to_port                      = each.value.port
  cidr_ipv4                    = try(each.value.cidr, null)
  referenced_security_group_id = try(aws_security_group.this[each.value.group].id, null)
  description                  = each.key
}

resource "aws_vpc_security_group_egress_rule" "this" {
  for_each = toset(["balancer", "node"])

  region            = var.region
  security_group_id = aws_security_group.this[each.key].id
  ip_protocol       = "-1"
  cidr_ipv4         = "0.0.0.0/0"
}

# The load balancer passes TCP through, so that only the proxies can decrypt user traffic.
resource "aws_lb" "users" {
  region                           = var.region
  name                             = local.group
  load_balancer_type               = "network"
  internal                         = local.load_balancer.internal
  subnets                          = local.load_balancer.subnet_ids
  security_groups                  = [aws_security_group.this["balancer"].id]
  enable_cross_zone_load_balancing = true # there may be fewer proxies than zones
}

resource "aws_lb_listener" "users" {
  for_each = aws_lb_target_group.proxies

  region            = var.region
  load_balancer_arn = aws_lb.users.arn
  port              = each.value.port
  protocol          = "TCP"

  default_action {
    type             = "forward"
    target_group_arn = each.value.arn
  }
}

resource "aws_lb_target_group" "proxies" {
  for_each = toset(concat(["80", "443"], local.device_ports))

  region   = var.region
  name     = "${local.group}-${each.key == "8444" ? "mdm" : each.key}" # the longest prefix leaves room for three characters
  vpc_id   = var.vpc_id
  port     = each.key
  protocol = "TCP"

  # The proxies get client addresses from PROXY protocol headers. Unlike preserve_client_ip, this also works for IPv6.
  proxy_protocol_v2  = true
  preserve_client_ip = false

  # The health check detects a stopping proxy within 10s, and the proxy keeps serving for stop_delay (20s). Health check
  # requests also carry a PROXY protocol header.
  health_check {
    protocol            = "HTTP"
    port                = 9464
    path                = "/readyz"
    interval            = 5
    timeout             = 4
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }

  # By default, the load balancer would terminate in-flight requests as soon as a proxy is not ready.
  target_health_state {
    enable_unhealthy_connection_termination = false
    unhealthy_draining_interval             = 300
  }

  # Drain an instance that the Auto Scaling group removes: it stops receiving new connections before it is shut down.
  deregistration_delay = 300
}

# Route 53 runs health checks from the internet. If it cannot reach the load balancer, only the load balancer's own
# health checks are used.
resource "aws_route53_health_check" "users" {
  count = local.load_balancer.internal ? 0 : contains(local.load_balancer.cidrs, "0.0.0.0/0") ? 1 : 0

  type              = "TCP"
  fqdn              = aws_lb.users.dns_name
  port              = 443
  request_interval  = 10
  failure_threshold = 2
}

# Route users and sites to the nearest healthy region.
resource "aws_route53_record" "users" {
  for_each = merge(var.hosts, { for entrance in var.entrance[*] : entrance.name => entrance.zone_id })

  zone_id         = each.value
  name            = each.key
  type            = "A"
  set_identifier  = local.group
  health_check_id = one(aws_route53_health_check.users[*].id)

  latency_routing_policy {
    region = var.region
  }

  alias {
    name                   = aws_lb.users.dns_name
    zone_id                = aws_lb.users.zone_id
    evaluate_target_health = true
  }
}
