# Proxies are ephemeral. Each new instance joins with the provisioning key in Secrets Manager, and leaves the mesh when
# the Auto Scaling group removes it.

resource "aws_launch_template" "proxy" {
  region                 = var.region
  name                   = local.group
  image_id               = local.ami_id
  instance_type          = var.instance_type
  vpc_security_group_ids = [aws_security_group.this["node"].id, aws_security_group.this["proxy"].id]
  user_data              = base64encode(local.user_data[""])

  iam_instance_profile {
    name = aws_iam_instance_profile.node["proxy"].name
  }

  block_device_mappings {
    device_name = "/dev/xvda"
    ebs {
      volume_type = "gp3"
      volume_size = 16
      encrypted   = true
    }
  }

  metadata_options {
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  tag_specifications {
    resource_type = "instance"
    tags          = { Name = "${local.group}-proxy" }
  }

  lifecycle {
    precondition {
      condition     = length(local.unknown_keys.proxy_config) == 0
      error_message = "proxy_config has keys that node.yaml does not have: ${join(", ", local.unknown_keys.proxy_config)}."
    }
  }
}

resource "aws_autoscaling_group" "proxies" {
  region              = var.region
  name                = local.group
  min_size            = local.proxies.min
  max_size            = local.proxies.max
  vpc_zone_identifier = local.proxies.subnet_ids
  target_group_arns   = [for group in aws_lb_target_group.proxies : group.arn]

  # Do not use ELB health checks. If all proxies are unready for the same reason, replacing them would not help, and the
  # existing instances can still serve traffic.
  health_check_type       = "EC2"
  default_instance_warmup = 300 # the load balancer may take minutes to start using a new instance

  # `terraform apply` waits until the proxies have joined.
  wait_for_capacity_timeout = "30m"

  launch_template {
    id      = aws_launch_template.proxy.id
    version = aws_launch_template.proxy.latest_version
  }

  # An instance receives traffic only once its node is ready. The group replaces it if that takes over 15 minutes.
  initial_lifecycle_hook {
    name                 = "ready"
    lifecycle_transition = "autoscaling:EC2_INSTANCE_LAUNCHING"
    heartbeat_timeout    = 900
    default_result       = "ABANDON"
  }

  # A change to the launch template triggers a rolling replacement of the instances.
  instance_refresh {
    strategy = "Rolling"
    preferences {
      min_healthy_percentage = 100
      max_healthy_percentage = 150
      auto_rollback          = true
    }
  }

  # Control nodes are created before the proxies and destroyed after them.
  depends_on = [
    aws_volume_attachment.control, aws_iam_role_policy.node, aws_lb_listener.users,
    aws_vpc_security_group_ingress_rule.this, aws_vpc_security_group_egress_rule.this,
  ]
}

resource "aws_autoscaling_policy" "cpu" {
  region                 = var.region
  name                   = "cpu"
  autoscaling_group_name = aws_autoscaling_group.proxies.name
  policy_type            = "TargetTrackingScaling"

  target_tracking_configuration {
    target_value = 50
    predefined_metric_specification {
      predefined_metric_type = "ASGAverageCPUUtilization"
    }
  }
}
