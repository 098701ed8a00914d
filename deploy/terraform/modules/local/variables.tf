# Variables avoid the object type, because Terraform would silently drop a misspelled key.

variable "binary" {
  description = "Path of the iapmesh binary."
  type        = string
}

variable "data_dir" {
  description = "Absolute path of a directory for the nodes' data. Destroying the mesh deletes only what the module and its nodes created there."
  type        = string

  validation {
    condition     = startswith(var.data_dir, "/") && length(var.data_dir) > 1
    error_message = "data_dir must be an absolute path, and not /."
  }
}

variable "nodes" {
  description = "Nodes keyed by name, each with a region and port. Each node uses four consecutive ports on 127.0.0.1, starting at port."
  type        = map(map(string))
  default = {
    eu-west-1  = { region = "eu-west", port = 28400 }
    us-east-1  = { region = "us-east", port = 28410 }
    ap-south-1 = { region = "ap-south", port = 28420 }
  }

  validation {
    condition = alltrue([for node in var.nodes : join(" ", keys(node)) == "port region"])
    error_message = "Each of nodes must have the keys region and port, and no other. They have: ${
      join(", ", distinct(flatten([for node in var.nodes : keys(node)])))
    }."
  }
  validation {
    condition     = length(var.nodes) > 0 && alltrue([for node in var.nodes : try(node.port >= 1024 && node.port <= 65000, false)])
    error_message = "nodes must have at least one node, and each port must be from 1024 to 65000."
  }
}

variable "trust_domain" {
  description = "Trust domain of the nodes' SPIFFE IDs."
  type        = string
  default     = "local.iapmesh.test"
}

variable "certificate" {
  description = "PEM files for the HTTPS listener: cert_file and key_file. By default, each node gets a self-signed certificate for localhost."
  type        = map(string)
  default     = null

  validation {
    condition     = var.certificate == null ? true : join(" ", keys(var.certificate)) == "cert_file key_file"
    error_message = "certificate must have the keys cert_file and key_file, and no other. It has: ${join(", ", try(keys(var.certificate), []))}."
  }
}
