# Variables avoid the object type, because Terraform would silently drop a misspelled key.

variable "package" {
  description = "Download URL (url) and SHA-256 checksum (sha256) of the iapmesh deb or rpm package."
  type        = map(string)

  validation {
    condition     = join(" ", keys(var.package)) == "sha256 url"
    error_message = "package must have the keys url and sha256, and no other. It has: ${join(", ", keys(var.package))}."
  }
}

variable "region" {
  description = "The node's region, such as eu-west."
  type        = string
}

variable "roles" {
  description = "One or more of control, proxy and aggregator. The provisioning key must grant these roles."
  type        = list(string)
  default     = ["proxy"]

  validation {
    condition     = length(var.roles) > 0 && length(setsubtract(var.roles, ["control", "proxy", "aggregator"])) == 0
    error_message = "roles must have one or more of control, proxy and aggregator."
  }
}

variable "join_addresses" {
  description = "HOST:PORT of the mesh's control nodes, or one DNS name for all of them."
  type        = list(string)

  validation {
    condition     = length(var.join_addresses) > 0
    error_message = "join_addresses must have at least one address."
  }
}

variable "key_command" {
  description = "Bash command that prints the provisioning key, for example from your cloud's secret store. It runs as root and is retried until the node is ready."
  type        = string
  default     = null
}

variable "token_command" {
  description = "Bash command that prints a platform identity token, as an alternative to key_command. It runs as the iapmesh user each time the node joins."
  type        = string
  default     = null
}

variable "key" {
  description = "Provisioning key that requires a token, for use with token_command. It is not secret and remains on the machine."
  type        = string
  default     = null
}

variable "setup_command" {
  description = "A bash command that runs once as root, after the package is installed. It can install what key_command needs, or fetch certificates."
  type        = string
  default     = ""
}

variable "address_command" {
  description = "A bash command that prints the IP address or DNS name at which other nodes reach the machine. The default prints its first address."
  type        = string
  default     = "hostname -I | cut -d ' ' -f 1"
}

variable "name" {
  description = "The node's name. The default is the machine's host name, without its domain."
  type        = string
  default     = "@HOSTNAME@"
}

variable "config" {
  description = "Additional node.yaml fields (see docs/configuration.md). @ADDRESS@ and @HOSTNAME@ are substituted on the machine."
  type        = any
  default     = {}
}

variable "files" {
  description = "Additional files to write, each with path, content and permissions. Do not include secrets, because user data is not confidential."
  type        = list(map(string))
  default     = []

  validation {
    condition     = alltrue([for file in var.files : join(" ", keys(file)) == "content path permissions"])
    error_message = "Each of files must have the keys path, content and permissions, and no other. They have: ${join(", ", distinct(flatten([for file in var.files : keys(file)])))}."
  }
}

variable "ssh_keys" {
  description = "Public keys that may log in as the image's default user."
  type        = list(string)
  default     = []
}

variable "timeout_seconds" {
  description = "Seconds to wait for the node to become ready before cloud-init reports an error."
  type        = number
  default     = 1800
}

variable "start_script" {
  description = "Script to run instead of start.sh, for wrapper modules such as modules/aws. When set, config replaces listen and advertise entirely, and its keys are not validated."
  type        = string
  default     = null
}

variable "environment" {
  description = "Environment variables for the commands or start_script. Do not include secrets."
  type        = map(string)
  default     = {}
}
