# No variable has the type object: Terraform would drop a misspelt key without a word.

variable "name" {
  description = "Begins the names of all AWS resources. Use another one for each mesh."
  type        = string
  default     = "iapmesh"
}

variable "domain" {
  description = "The nodes' names end with it, and it is the trust domain of the mesh, such as mesh.example.com."
  type        = string
}

variable "zone_id" {
  description = "Route 53 zone for the names of the nodes. All regions must be able to resolve it. The records have private addresses."
  type        = string
}

variable "regions" {
  description = "The AWS regions, and what is in each: vpc_id, proxies, load_balancer and, if it has any, control_nodes. modules/aws describes them."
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
  description = "Its first control node creates the mesh. The secrets are there."
  type        = string

  validation {
    condition     = try(length(var.regions[var.first_region].control_nodes), 0) > 0
    error_message = "first_region must be one of regions, with a control node."
  }
}

variable "hosts" {
  description = "Host names that users open, also the one for sign-in, and the Route 53 zone of each."
  type        = map(string)
}

variable "devices" {
  description = "Opens port 8444 of the load balancers, where browsers show the certificates of managed devices (listen.device). Also set device_url in Settings."
  type        = bool
  default     = false
  nullable    = false
}

variable "entrance" {
  description = "The name that sites behind NAT dial (name), and its Route 53 zone (zone_id). It leads to the load balancer of the nearest region. Also set entrance in Settings."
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
  description = "Where the machines find iapmesh's deb package for their processor (url), and its SHA-256 (sha256)."
  type        = map(string)

  validation {
    condition     = join(" ", keys(var.package)) == "sha256 url"
    error_message = "package must have the keys url and sha256, and no other. It has: ${join(", ", keys(var.package))}."
  }
}

variable "instance_type" {
  description = "Type of all machines. The package must fit its processor."
  type        = string
  default     = "t3.small"
}

variable "ami_ids" {
  description = "By region: a Debian 12 with cloud-init. By default, Debian's newest image."
  type        = map(string)
  default     = {}
}

variable "disk_gb" {
  description = "Disk of each control node. Half of it is for the audit log; then the oldest records are deleted."
  type        = number
  default     = 50
}

variable "ssh_keys" {
  description = "Public keys that may log in as the user admin, from administrator_cidrs. Without one, the port is closed."
  type        = list(string)
  default     = []
}

variable "control_config" {
  description = "More fields for the node.yaml of control nodes (docs/configuration.md), such as audit.export or control.dns_challenge."
  type        = any
  default     = {}
}

variable "dns_challenge_zones" {
  description = "For ACME's DNS-01 challenge: domains such as example.com, and the ID of the public Route 53 zone of each. Control nodes may then write the _acme-challenge records below them, and get a control.dns_challenge that does so."
  type        = map(string)
  default     = {}
  nullable    = false
}

variable "audit_bucket_access" {
  description = "Lets control nodes use the S3 bucket in control_config.audit.bucket, and its kms_key_id."
  type        = bool
  default     = false
  nullable    = false
}

variable "proxy_config" {
  description = "More fields for the node.yaml of proxies, such as log."
  type        = any
  default     = {}
}

variable "leave_after" {
  description = "A proxy that is silent for this time leaves the mesh; null: after seven days. It counts only when the mesh is created."
  type        = string
  default     = "10m"

  validation {
    condition     = var.leave_after == null || can(regex("^([1-9][0-9]{0,2}m|([1-9]|1[0-9]|2[0-4])h)$", var.leave_after))
    error_message = "leave_after must be minutes or hours, such as 10m, and at most 24h."
  }
}

variable "skip_plan_checks" {
  description = "Lets one apply remove or move half of the control nodes, or more. Only for nodes that have left the mesh."
  type        = bool
  default     = false
}
