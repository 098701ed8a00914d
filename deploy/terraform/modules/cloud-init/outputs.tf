output "user_data" {
  description = "For cloud-init. Some clouds want it in base64."
  value       = local.user_data

  precondition {
    condition     = !local.own_start || length(module.node_keys.unknown.config) == 0
    error_message = "config has keys that node.yaml does not have: ${join(", ", module.node_keys.unknown.config)}."
  }
  precondition {
    condition     = !local.refuses_key
    error_message = "key must demand a token, because many can read user data: issue it with --issuer. Such a key begins with iapj_."
  }
  precondition {
    condition     = length(regexall("iapk_[0-9A-Za-z]|PRIVATE KEY-----", local.user_data)) == 0
    error_message = "The user data would contain a provisioning key or a private key, and many can read user data. Put the key into a secret store, and fetch it with key_command or setup_command."
  }
}

output "node_yaml" {
  description = "The node.yaml in user_data."
  value       = local.node_yaml
}
