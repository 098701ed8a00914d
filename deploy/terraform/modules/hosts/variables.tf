# Variables avoid the object type, because Terraform would silently drop a misspelled key.

variable "hosts" {
  description = <<-EOT
    Machines, keyed by node name. Each has these keys:
      address      DNS name or IP address at which other nodes and Terraform reach it
      region       such as eu-west
      roles        one or more of control, proxy and aggregator
      host_key     its public SSH key, such as "ssh-ed25519 AAAA…". Optional with ssh.known_hosts_file
      machine_id   instead of host_key, for a machine that Terraform creates: an ID that changes when the machine is
                   replaced. The module trusts the host key of its first login, and pins it until the ID changes
      ssh_address, ssh_port, ssh_user    optional: override address, ssh.port and ssh.user
      dial_out     optional: true for a proxy behind NAT. Only Terraform has to reach its address
      private_routes    optional: joins as a private proxy restricted to these routes, such as "plant-*"
      https_proxy  optional, with dial_out: the HTTP proxy used to reach the tunnel endpoint, such as http://proxy.example.com:3128
      config       optional: additional node.yaml fields, which override var.config
      package      optional: overrides var.package, for a different architecture or a canary upgrade
  EOT
  type        = any

  validation {
    condition = alltrue([for host in var.hosts : length(setsubtract(keys(host), [
      "address", "region", "roles", "host_key", "ssh_address", "ssh_port", "ssh_user", "config", "package", "dial_out", "private_routes",
      "https_proxy", "machine_id",
    ])) == 0 && length(setsubtract(["address", "region", "roles"], keys(host))) == 0])
    error_message = "Each host must have the keys address, region and roles, and may have host_key, machine_id, ssh_address, ssh_port, ssh_user, config, package, dial_out, private_routes and https_proxy. They have: ${join(", ", distinct(flatten([for host in var.hosts : keys(host)])))}."
  }
  validation {
    condition     = alltrue([for name in keys(var.hosts) : can(regex("^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$", name))])
    error_message = "The name of a host must be 1 to 63 of a-z, 0-9 and, inside, . - _"
  }
  validation {
    condition     = alltrue([for host in var.hosts : can(regex("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", lookup(host, "region", "none")))])
    error_message = "region must be a lower-case DNS label, such as eu-west."
  }
  validation {
    condition     = alltrue([for host in var.hosts : can(regex("^([A-Za-z0-9][A-Za-z0-9._-]*|[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*)$", lookup(host, "address", "none")))])
    error_message = "address must be a DNS name or an IP address, without a port. Set ports in config.listen."
  }
  validation {
    condition     = length(distinct([for name, host in var.hosts : lookup(host, "address", name)])) == length(var.hosts)
    error_message = "Two hosts have the same address. A machine runs one node."
  }
  validation {
    condition = alltrue([for host in var.hosts : try(
      length(host.roles) > 0 && length(setsubtract(host.roles, ["control", "proxy", "aggregator"])) == 0, !contains(keys(host), "roles"),
    )])
    error_message = "roles must be a list with one or more of control, proxy and aggregator."
  }
  validation {
    condition = alltrue([for host in var.hosts : try(join(",", distinct(host.roles)) == "proxy", true)
      if lookup(host, "dial_out", null) == true || lookup(host, "private_routes", null) != null
    ])
    error_message = "A host with dial_out or private_routes can have only the role proxy."
  }
  validation {
    condition     = alltrue([for host in var.hosts : contains([true, false], host.dial_out) if lookup(host, "dial_out", null) != null])
    error_message = "dial_out must be true or false, without quotes."
  }
  validation {
    condition = alltrue([for host in var.hosts : can(regex("^[!-.0-~]*$", host.private_routes))
      if lookup(host, "private_routes", null) != null
    ])
    error_message = "private_routes must be a string of printable ASCII without spaces or slashes, such as \"plant-*,lab-*\"."
  }
  validation {
    condition = alltrue([for host in var.hosts : can(regex("^https?://[][A-Za-z0-9._:-]+/?$", host.https_proxy))
      if lookup(host, "https_proxy", null) != null
    ])
    error_message = "https_proxy must be a URL such as http://proxy.example.com:3128, without a password: the state would have it."
  }
  validation {
    condition = alltrue([for host in var.hosts : lookup(host, "dial_out", null) == true && var.entrance != null
      if lookup(host, "https_proxy", null) != null
    ])
    error_message = "https_proxy is only for the way to the entrance: set dial_out of the host, and the variable entrance."
  }
  validation {
    condition     = var.trust_domain == null || anytrue([for host in var.hosts : try(contains(host.roles, "control"), false)])
    error_message = "A new mesh needs a host with the role control."
  }
  validation {
    condition = alltrue([for host in var.hosts : (
      lookup(host, "host_key", null) == null ? contains(keys(host), "machine_id") || lookup(var.ssh, "known_hosts_file", null) != null :
      can(regex("^(ssh|ecdsa)-[a-z0-9-]+ [A-Za-z0-9+/=]+( [^\n]*)?$", trimspace(host.host_key)))
    )])
    error_message = "Each host needs a host_key such as \"ssh-ed25519 AAAA…\": the content of /etc/ssh/ssh_host_ed25519_key.pub on the machine. Or set ssh.known_hosts_file, or a machine_id if Terraform creates the machine."
  }
  validation {
    condition = alltrue([for host in var.hosts : (
      lookup(host, "host_key", null) == null ? can(regex(".", host.machine_id)) : host.machine_id == null
    ) if contains(keys(host), "machine_id")])
    error_message = "machine_id must be a string that is not empty, such as aws_instance.node.id, and a host cannot have both machine_id and host_key."
  }
  validation {
    condition = alltrue([for host in var.hosts : lookup(host, "package", null) == null ? true :
      contains(["file", "sha256 url"], join(" ", keys(host.package)))
    ])
    error_message = "The package of a host must have the key file, or the keys url and sha256, and no other."
  }
}

variable "package" {
  description = "The iapmesh deb or rpm package: either a local path (file), or a download URL (url) and SHA-256 checksum (sha256)."
  type        = map(string)

  validation {
    condition     = contains(["file", "sha256 url"], join(" ", keys(var.package)))
    error_message = "package must have the key file, or the keys url and sha256, and no other. It has: ${join(", ", keys(var.package))}."
  }
}

variable "trust_domain" {
  description = "Creates a mesh with this trust domain, such as mesh.example.com. Set this or join_addresses."
  type        = string
  default     = null
}

variable "join_addresses" {
  description = "HOST:PORT of the control nodes of an existing mesh to join. Set this or trust_domain."
  type        = list(string)
  default     = []

  validation {
    condition = (var.trust_domain == null) != (length(var.join_addresses) == 0) || (
      var.trust_domain == null && var.entrance != null && alltrue([for host in var.hosts : lookup(host, "dial_out", null) == true])
    )
    error_message = "Set either trust_domain, to create a mesh, or join_addresses, to join one. If all hosts have dial_out, entrance is enough."
  }
}

variable "entrance" {
  description = "Tunnel endpoint for sites, such as sites.example.com. The port defaults to 443. Hosts with dial_out connect only to this endpoint. Also set entrance in Settings."
  type        = string
  default     = null

  validation {
    condition     = var.entrance == null || can(regex("^[a-z0-9]([a-z0-9.-]*[a-z0-9])?(:[1-9][0-9]{0,4})?$", var.entrance))
    error_message = "entrance must be a name such as sites.example.com, and may have a port."
  }
}

variable "profile" {
  description = "Local path to an owner's profile. The module writes the profile when it creates the mesh, and renews it. Terraform never reads its contents."
  type        = string
}

variable "ssh" {
  description = "SSH connection settings: user, port, identity_file, known_hosts_file and config_file. Unset values come from your SSH configuration and agent."
  type        = map(string)
  default     = {}

  validation {
    condition     = length(setsubtract(keys(var.ssh), ["user", "port", "identity_file", "known_hosts_file", "config_file"])) == 0
    error_message = "ssh may have the keys user, port, identity_file, known_hosts_file and config_file. It has: ${join(", ", keys(var.ssh))}."
  }
}

variable "config" {
  description = "Additional node.yaml fields for all nodes, such as tls or log. Only aggregators get audit.export. See docs/configuration.md."
  type        = any
  default     = {}
}

variable "files" {
  description = "Map of file names to local paths, for certificates, keys and tokens. Each file is copied to the nodes whose node.yaml references /etc/iapmesh/files/NAME. Terraform stores only its SHA-256 hash."
  type        = map(string)
  default     = {}

  validation {
    condition     = alltrue([for name in keys(var.files) : can(regex("^[A-Za-z0-9][A-Za-z0-9._-]*$", name))])
    error_message = "The name of a file must consist of letters, digits and . - _"
  }
}

variable "skip_plan_checks" {
  description = "Set this if another module provides control nodes, aggregators or proxies. The plan then does not require that this module keeps a host with each role. apply still checks the live mesh."
  type        = bool
  default     = false
}

variable "accept_loss" {
  description = "Confirms a plan that was refused because it could lose the quorum, the audit log or access. Copy the value from the error. It names the loss, and expires within a day."
  type        = map(string)
  default     = {}
  nullable    = false
}

variable "timeout_seconds" {
  description = "Seconds to wait for each step, such as a machine booting or a node becoming ready."
  type        = number
  default     = 300

  validation {
    condition     = var.timeout_seconds >= 1 && floor(var.timeout_seconds) == var.timeout_seconds
    error_message = "timeout_seconds must be a whole number, at least 1."
  }
}
