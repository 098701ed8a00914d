# No variable has the type object: Terraform would drop a misspelt key without a word.

variable "name" {
  description = "Begins the names of all AWS resources. Use another one for each mesh."
  type        = string
  default     = "iapmesh"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,12}$", var.name)) # a target group's name has at most 32
    error_message = "name must be 1 to 13 of a-z, 0-9 and -, and begin with a letter."
  }
}

variable "region" {
  description = "The AWS region. The mesh's region has the same name."
  type        = string
}

variable "domain" {
  description = "The nodes' names end with it, and it is the trust domain of the mesh, such as mesh.example.com."
  type        = string
}

variable "zone_id" {
  description = "Route 53 zone for the names of the nodes. All regions must be able to resolve it. The records have private addresses."
  type        = string
}

variable "vpc_id" {
  type = string
}

variable "control_nodes" {
  description = "Control nodes: a short name, such as a, and the private subnet. Three in all regions together can lose one."
  type        = map(string)
  default     = {}
}

variable "creates_mesh" {
  description = "Which of control_nodes creates the mesh; null: the mesh is created in another region."
  type        = string
  default     = null

  validation {
    condition     = var.creates_mesh == null || contains(keys(var.control_nodes), coalesce(var.creates_mesh, "-"))
    error_message = "creates_mesh must be a key of control_nodes."
  }
}

variable "proxies" {
  description = "Private subnets of the proxies (subnet_ids), and how many there are: min (default 2) and max (default 6)."
  type        = any

  validation {
    condition     = contains(keys(var.proxies), "subnet_ids") && length(setsubtract(keys(var.proxies), ["subnet_ids", "min", "max"])) == 0
    error_message = "proxies must have the key subnet_ids, and may have min and max. It has: ${join(", ", keys(var.proxies))}."
  }
}

variable "load_balancer" {
  description = "Subnets of the load balancer (subnet_ids): public ones, or private ones with internal = true. Users connect from cidrs (default: everywhere)."
  type        = any

  validation {
    condition     = contains(keys(var.load_balancer), "subnet_ids") && length(setsubtract(keys(var.load_balancer), ["subnet_ids", "internal", "cidrs"])) == 0
    error_message = "load_balancer must have the key subnet_ids, and may have internal and cidrs. It has: ${join(", ", keys(var.load_balancer))}."
  }
}

variable "hosts" {
  description = "Host names that users open, also the one for sign-in, and the Route 53 zone of each."
  type        = map(string)
  default     = {}
}

variable "devices" {
  description = "Opens port 8444 of the load balancer, where browsers show the certificates of managed devices (listen.device). Also set device_url in Settings."
  type        = bool
  default     = false
  nullable    = false
}

variable "entrance" {
  description = "The name that sites behind NAT dial (name), and its Route 53 zone (zone_id). It leads to the load balancer. Also set entrance in Settings."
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

variable "peer_cidrs" {
  description = "The networks of the mesh's other regions, by region."
  type        = map(string)
  default     = {}
}

variable "administrator_cidrs" {
  description = "Private networks from which administrators and Terraform connect to the nodes."
  type        = list(string)
  default     = []
}

variable "secrets" {
  description = "ARNs of secrets in AWS Secrets Manager: control, proxies and administrator. modules/mesh makes them, with a replica of `proxies` in each region."
  type        = map(string)

  validation {
    condition     = join(" ", keys(var.secrets)) == "administrator control proxies"
    error_message = "secrets must have the keys control, proxies and administrator, and no other. It has: ${join(", ", keys(var.secrets))}."
  }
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

variable "ami_id" {
  description = "A Debian 12 with cloud-init; null: Debian's newest image."
  type        = string
  default     = null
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

  validation {
    condition     = alltrue([for domain in keys(var.dns_challenge_zones) : can(regex("^[a-z0-9-]+(\\.[a-z0-9-]+)+$", domain))])
    error_message = "The keys of dns_challenge_zones must be domains in lower case, without a wildcard or a final dot, such as example.com."
  }
}

variable "audit_bucket_access" {
  description = "Lets control nodes use the S3 bucket in control_config.audit.bucket, and its kms_key_id."
  type        = bool
  default     = false
  nullable    = false

  validation {
    condition     = var.audit_bucket_access ? can(regex("^s3://[a-z0-9.-]+(/[A-Za-z0-9._/-]*)?$", var.control_config.audit.bucket.url)) : true
    error_message = "audit_bucket_access needs control_config.audit.bucket.url, such as s3://example-audit/production."
  }
  validation {
    condition = var.audit_bucket_access ? alltrue([
      for key in try(compact([var.control_config.audit.bucket.kms_key_id]), []) : can(regex("^arn:[^:]+:kms:[^:]+:[0-9]+:key/[^*?]+$", key))
    ]) : true
    error_message = "With audit_bucket_access, control_config.audit.bucket.kms_key_id must be the key's ARN. An IAM policy cannot name a key by its ID or alias."
  }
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
