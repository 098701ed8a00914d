# Variables avoid the object type, because Terraform would silently drop a misspelled key.

variable "name" {
  description = "Name prefix for all AWS resources. Must be unique for each mesh, and cannot change."
  type        = string
  default     = "iapmesh"
}

variable "domain" {
  description = "Trust domain of the mesh and DNS suffix for node names, such as mesh.example.com."
  type        = string
}

variable "zone_id" {
  description = "ID of the Route 53 zone for node records, which point to private addresses. All regions must be able to resolve it."
  type        = string
}

variable "regions" {
  description = "Settings for each AWS region: vpc_id, proxies, load_balancer and, optionally, control_nodes. See modules/aws for details."
  type        = any

  validation {
    condition = alltrue([for region in var.regions : length(setsubtract(keys(region), ["vpc_id", "control_nodes", "proxies", "load_balancer"])) == 0])
    error_message = "A region can have the keys vpc_id, control_nodes, proxies and load_balancer. The regions have: ${
      join(", ", distinct(flatten([for region in var.regions : keys(region)])))
    }."
  }
  validation {
    condition = alltrue([for region in var.regions : length(setsubtract(try(keys(region.proxies), []), ["subnet_ids", "min", "max"])) == 0])
    error_message = "proxies can have the keys subnet_ids, min and max. The regions have: ${
      join(", ", distinct(flatten([for region in var.regions : try(keys(region.proxies), [])])))
    }."
  }
  validation {
    condition = alltrue([for region in var.regions : length(setsubtract(try(keys(region.load_balancer), []), ["subnet_ids", "internal", "cidrs"])) == 0])
    error_message = "load_balancer can have the keys subnet_ids, internal and cidrs. The regions have: ${
      join(", ", distinct(flatten([for region in var.regions : try(keys(region.load_balancer), [])])))
    }."
  }
}

variable "first_region" {
  description = "Region whose first control node creates the mesh, and whose control nodes can rotate the proxies' key. The secrets are created in this region, and stay there if it changes."
  type        = string

  validation {
    condition     = try(length(var.regions[var.first_region].control_nodes), 0) > 0
    error_message = "first_region must be one of regions, with a control node."
  }
}

variable "hosts" {
  description = "Map of user-facing hostnames, including the sign-in host, to Route 53 zone IDs."
  type        = map(string)
}

variable "devices" {
  description = "Whether to open load balancer port 8444, where managed devices present their certificates (listen.device). Also set device_url in Settings."
  type        = bool
  default     = false
  nullable    = false
}

variable "console" {
  description = "Enables the admin console on port 8443 of the control nodes, for administrator_cidrs. certificate_secret is the ARN of a Secrets Manager secret with the console's certificate chain and private key in PEM. Also set console in Settings."
  type        = map(string)
  default     = null
}

variable "entrance" {
  description = "DNS name (name) and Route 53 zone (zone_id) of the tunnel endpoint for sites behind NAT. The name points to the nearest region's load balancer. Also set entrance in Settings."
  type        = map(string)
  default     = null

  validation {
    condition     = var.entrance == null ? true : join(" ", keys(var.entrance)) == "name zone_id"
    error_message = "entrance must have the keys name and zone_id, and no other. It has: ${join(", ", keys(coalesce(var.entrance, {})))}."
  }
  validation {
    condition     = can(regex("^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$", lookup(coalesce(var.entrance, {}), "name", "none")))
    error_message = "entrance.name must be a DNS name without a port, such as sites.example.com."
  }
}

variable "administrator_cidrs" {
  description = "Private networks from which administrators and Terraform connect to the nodes."
  type        = list(string)
  default     = []
}

variable "package" {
  description = "Download URL (url) and SHA-256 checksum (sha256) of the iapmesh deb package for the instances' architecture."
  type        = map(string)

  validation {
    condition     = join(" ", keys(var.package)) == "sha256 url"
    error_message = "package must have the keys url and sha256, and no other. It has: ${join(", ", keys(var.package))}."
  }
}

variable "instance_type" {
  description = "EC2 instance type for all nodes. Its architecture must match the package. A control node gets a new type when you replace its machine."
  type        = string
  default     = "t3.small"
}

variable "ami_ids" {
  description = "IDs of Debian 12 AMIs with cloud-init, keyed by region. Defaults to the latest official image."
  type        = map(string)
  default     = {}
}

variable "disk_gb" {
  description = "Disk size of each control node, in GB. When the audit log fills half of the disk, the oldest records are deleted. A disk cannot shrink, and a control node uses a larger disk once you replace its machine."
  type        = number
  default     = 50
  nullable    = false
}

variable "ssh_keys" {
  description = "SSH public keys that can log in as the admin user from administrator_cidrs. If empty, the SSH port is closed."
  type        = list(string)
  default     = []
}

variable "control_config" {
  description = "Additional node.yaml fields for control nodes, such as audit.export or control.dns_challenge. listen, advertise and rotate are merged with the module's entries. See docs/configuration.md."
  type        = any
  default     = {}
}

variable "dns_challenge_zones" {
  description = "Map of domains, such as example.com, to public Route 53 zone IDs for ACME DNS-01 challenges. Allows control nodes to write _acme-challenge records under these domains, and configures control.dns_challenge."
  type        = map(string)
  default     = {}
  nullable    = false
}

variable "audit_bucket_access" {
  description = "Whether to grant control nodes access to the S3 bucket in control_config.audit.bucket and to its kms_key_id."
  type        = bool
  default     = false
  nullable    = false
}

variable "proxy_config" {
  description = "Additional node.yaml fields for proxies, such as log. listen and advertise are merged with the module's entries."
  type        = any
  default     = {}
}

variable "leave_after" {
  description = "How long a proxy can be unreachable before it is removed from the mesh. Null means seven days. Applied only when the mesh is created."
  type        = string
  default     = "10m"

  validation {
    condition     = var.leave_after == null || can(regex("^([1-9][0-9]{0,2}m|([1-9]|1[0-9]|2[0-4])h)$", var.leave_after))
    error_message = "leave_after must be minutes or hours, such as 10m, and at most 24h."
  }
}

variable "tags" {
  description = "Tags for all AWS resources, including the proxies' instances and volumes, which the provider's default_tags do not reach. A change replaces the proxies."
  type        = map(string)
  default     = {}
  nullable    = false
}

variable "permissions_boundary" {
  description = "ARN of an IAM policy to set as the permissions boundary of the nodes' roles. It must allow everything in the roles' own policies."
  type        = string
  default     = null
}

variable "accept_loss" {
  description = "Confirms edits that can lose the quorum, data or access: the time at which each confirmation expires, by the name of the loss. A refused plan prints the value. See docs/deploying.md#confirm-a-loss."
  type        = map(string)
  default     = {}
  nullable    = false
}

variable "skip_plan_checks" {
  description = "Set this if another module provides control nodes of the same mesh. The plan then does not require that a majority of this module's control nodes stays in place. All other checks still apply."
  type        = bool
  default     = false
}
