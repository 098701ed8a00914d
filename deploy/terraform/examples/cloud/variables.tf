variable "regions" {
  description = "The machine size for each cloud region, such as { eu-west-1 = \"t3.small\", … }. Each region gets one amd64 machine."
  type        = map(string)

  validation {
    condition     = length(var.regions) >= 3 && length(var.regions) <= 7
    error_message = "List three to seven regions. With fewer than three, the mesh loses its quorum when one machine stops."
  }
  validation {
    condition     = alltrue([for region in keys(var.regions) : can(regex("^[a-z][a-z0-9-]*[a-z0-9]$", region))])
    error_message = "Write each region as the cloud's API does, in lower case and without spaces, such as eu-west-1 or westeurope."
  }
}

variable "domain" {
  description = "The domain of your applications, such as apps.example.com. A wildcard record sends all names under it to the mesh."
  type        = string

  validation {
    condition     = can(regex("^([a-z0-9]([a-z0-9-]*[a-z0-9])?\\.)+[a-z][a-z0-9-]*$", var.domain))
    error_message = "domain must be a lower-case DNS name such as apps.example.com, without https://, a wildcard or a final dot."
  }
  validation {
    # The name of a zone in Google Cloud has no dots, and says nothing about its domain.
    condition     = !strcontains(var.dns_zone, ".") || endswith(".${var.domain}", ".${trimsuffix(var.dns_zone, ".")}")
    error_message = "domain must be inside dns_zone, such as apps.${trimsuffix(var.dns_zone, ".")}."
  }
}

variable "dns_zone" {
  description = "Your existing public DNS zone in this cloud, such as example.com. In Google Cloud, the name of the managed zone."
  type        = string
}

variable "package" {
  description = "Path to the iapmesh package, such as iapmesh_1.2.3_amd64.deb."
  type        = string

  validation {
    condition     = endswith(var.package, "_amd64.deb")
    error_message = "The machines run Debian on amd64, so package must be the file whose name ends in _amd64.deb."
  }
  validation {
    condition     = try(fileexists(var.package), false)
    error_message = "There is no file at ${var.package}. Give the package's local path, without wildcards."
  }
}

variable "ssh_public_key" {
  description = "The contents of your public SSH key, such as \"ssh-ed25519 AAAA…\". Terraform logs in with your SSH agent or default key."
  type        = string
}

variable "admin_cidrs" {
  description = "The public IPv4 networks that can reach SSH and the API, such as [\"203.0.113.10/32\"]. Terraform must run in one of them."
  type        = list(string)

  validation {
    condition     = length(var.admin_cidrs) > 0 && alltrue([for cidr in var.admin_cidrs : can(cidrnetmask(cidr))])
    error_message = "admin_cidrs must list IPv4 networks. Write a single address as 203.0.113.10/32. The machines have no IPv6 addresses."
  }
  validation {
    condition     = alltrue([for cidr in var.admin_cidrs : try(cidrsubnet(cidr, 0, 0) == cidr, true)])
    error_message = "Each network in admin_cidrs must begin with its first address, as in 203.0.113.0/24. For a single address, use /32."
  }
  validation {
    condition     = !anytrue([for cidr in var.admin_cidrs : can(regex("^(0|10|127|172\\.(1[6-9]|2[0-9]|3[01])|192\\.168)\\.", cidr))])
    error_message = "admin_cidrs must have the public addresses from which you reach the internet. A private network would lock you out, and 0.0.0.0/0 would open SSH and the API to everyone."
  }
}

variable "oidc" {
  description = "Your identity provider: issuer, client_id, and optionally preset and the other oidc fields in docs/configuration.md."
  type        = any

  validation {
    condition     = can(var.oidc.client_id) && (can(regex("^https://", var.oidc.issuer)) || can(var.oidc.preset))
    error_message = "oidc needs a client_id, and an issuer that begins with https://. With the preset google or github, omit the issuer."
  }
  validation {
    condition     = !try(contains(keys(var.oidc), "client_secret"), false)
    error_message = "Remove client_secret from oidc, because saved plans would contain it. Set TF_VAR_client_secret instead."
  }
}

variable "client_secret" {
  description = "The client secret from your identity provider. Set it in the environment, as TF_VAR_client_secret."
  type        = string
  sensitive   = true
  ephemeral   = true

  validation {
    condition     = trimspace(var.client_secret) != ""
    error_message = "client_secret is empty. Set TF_VAR_client_secret."
  }
}

variable "client_secret_version" {
  description = "Increment this number to store a new client_secret. Terraform does not keep the secret, so it cannot detect a change."
  type        = number
  default     = 1
}

variable "allowed_users" {
  description = "Who can open the demo: email addresses (ana@example.com), email domains (example.com) and groups (group:eng)."
  type        = list(string)

  validation {
    condition = length(var.allowed_users) > 0 && alltrue([
      for user in var.allowed_users : can(regex("^(group:.+|([^@*: ]+@)?[^@*:/ ]+\\.[^@*:/ ]+)$", user))
    ])
    error_message = "allowed_users must list email addresses (ana@example.com), email domains (example.com) or groups (group:eng)."
  }
}

variable "acme" {
  description = "The acme fields of Settings, such as email or directory_url. By default, the mesh uses Let's Encrypt and accepts its terms."
  type        = any
  default     = {}
  nullable    = false
}

variable "console" {
  description = "Enables the admin console and CLI login on port 8443, for admin_cidrs only. See \"Apply changes from CI\" in the README."
  type        = object({ cert_file = string, key_file = string, owners = list(string), viewers = optional(list(string)) })
  default     = null
}

variable "name" {
  description = "The prefix for the names of cloud resources. It cannot change later."
  type        = string
  default     = "iapmesh"

  validation {
    condition     = can(regex("^[a-z]([a-z0-9-]{0,18}[a-z0-9])?$", var.name))
    error_message = "name must be 1 to 20 lower-case letters, digits and inner hyphens, and begin with a letter."
  }
}

variable "accept_loss" {
  description = "Confirms a plan that was refused because it could lose the quorum, audit records or access. Copy the value from the error. It names the loss, and expires within a day."
  type        = map(string)
  default     = {}
  nullable    = false
}
