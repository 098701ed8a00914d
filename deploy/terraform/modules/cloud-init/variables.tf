# No variable has the type object: Terraform would drop a misspelt key without a word.

variable "package" {
  description = "Where the machine downloads iapmesh's deb or rpm package (url), and its SHA-256 (sha256)."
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
  description = "One or more of control, proxy and aggregator. The key must grant them."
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
  description = "A bash command that prints the provisioning key, such as a call of your cloud's secret store. It runs as root, and again until the node is ready."
  type        = string
  default     = null
}

variable "token_command" {
  description = "Instead of key_command: a bash command that prints a token of the platform. The node runs it as the user iapmesh, whenever it joins."
  type        = string
  default     = null
}

variable "key" {
  description = "With token_command: a provisioning key that demands a token. It is no secret, and stays on the machine."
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
  description = "More fields for node.yaml (docs/configuration.md). The machine replaces @ADDRESS@ and @HOSTNAME@ in them."
  type        = any
  default     = {}
}

variable "files" {
  description = "More files for the machine, each with path, content and permissions. No secrets: user data is easy to read."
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
  description = "If the node is not ready after this time, cloud-init reports an error."
  type        = number
  default     = 1800
}

variable "start_script" {
  description = "For modules such as modules/aws: runs instead of start.sh. Then config replaces listen and advertise as a whole, and its keys are not checked."
  type        = string
  default     = null
}

variable "environment" {
  description = "Environment variables for the commands, or for start_script. No secrets."
  type        = map(string)
  default     = {}
}
