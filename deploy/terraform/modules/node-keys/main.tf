# Internal module that detects misspelled node.yaml keys at plan time. A node also rejects unknown keys, but only once
# it runs on its machine.

variable "configs" {
  description = "Fragments of node.yaml to validate, keyed by any name."
  type        = any
}

locals {
  node_keys    = split("\n", trimspace(replace(file("${path.module}/node-keys.txt"), "\r", "")))
  node_objects = distinct([for key in local.node_keys : replace(key, "/\\.[^.]+$/", "")])

  # Terraform has no recursion, so each nesting level of node.yaml is expanded in a separate step.
  level_0 = [for name, config in var.configs : { of = name, path = "", value = config }]
  level_1 = flatten([for at in local.level_0 : [for item in flatten([at.value]) : [
    for key in try(keys(item), []) : { of = at.of, path = "${at.path}.${key}", value = item[key] }
  ]] if contains(local.node_objects, at.path)])
  level_2 = flatten([for at in local.level_1 : [for item in flatten([at.value]) : [
    for key in try(keys(item), []) : { of = at.of, path = "${at.path}.${key}", value = item[key] }
  ]] if contains(local.node_objects, at.path)])
  level_3 = flatten([for at in local.level_2 : [for item in flatten([at.value]) : [
    for key in try(keys(item), []) : { of = at.of, path = "${at.path}.${key}", value = item[key] }
  ]] if contains(local.node_objects, at.path)])
  level_4 = flatten([for at in local.level_3 : [for item in flatten([at.value]) : [
    for key in try(keys(item), []) : { of = at.of, path = "${at.path}.${key}", value = item[key] }
  ]] if contains(local.node_objects, at.path)])
  level_5 = flatten([for at in local.level_4 : [for item in flatten([at.value]) : [
    for key in try(keys(item), []) : { of = at.of, path = "${at.path}.${key}", value = item[key] }
  ]] if contains(local.node_objects, at.path)])
}

output "unknown" {
  description = "Unrecognized node.yaml keys, such as log.levl, for each entry in configs."
  value = { for name in keys(var.configs) : name => [
    for at in concat(local.level_1, local.level_2, local.level_3, local.level_4, local.level_5) :
    trimprefix(at.path, ".") if at.of == name && !contains(local.node_keys, at.path)
  ] }
}
