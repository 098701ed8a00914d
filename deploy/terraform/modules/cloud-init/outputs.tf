# Terraform prints every string that a failed condition refers to, including in variable validation. To avoid leaking
# secrets, conditions on sensitive strings refer only to these booleans.
locals {
  has_one_way     = length([for way in [var.key_command, var.token_command, var.start_script] : way if way != null]) == 1
  key_fits_way    = (var.key == null) == (var.token_command == null)
  key_is_public   = length(local.public_keys) == length(var.key[*])
  contains_secret = length(regexall("iapk_[0-9A-Za-z]|PRIVATE KEY-----", local.user_data)) > 0
}

output "user_data" {
  description = "Rendered cloud-init user data. Some clouds require it to be base64-encoded."
  value       = local.user_data

  precondition {
    condition     = !local.own_start || length(module.node_keys.unknown.config) == 0
    error_message = "config has keys that node.yaml does not have: ${join(", ", module.node_keys.unknown.config)}."
  }
  precondition {
    condition     = local.has_one_way
    error_message = "Set key_command, or token_command, or else start_script."
  }
  precondition {
    condition     = local.key_fits_way
    error_message = "Set both key and token_command, or neither."
  }
  precondition {
    condition     = local.key_is_public
    error_message = "key must demand a token, because many can read user data: issue it with --issuer. Such a key begins with iapj_."
  }
  precondition {
    condition     = !local.contains_secret
    error_message = "The user data would contain a provisioning key or a private key, and many can read user data. Put the key into a secret store, and fetch it with key_command or setup_command."
  }
}

output "node_yaml" {
  description = "The node.yaml in user_data."
  value       = local.contains_secret ? null : local.node_yaml # a failed plan still prints its outputs
}
