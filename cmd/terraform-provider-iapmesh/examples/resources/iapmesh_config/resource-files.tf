locals {
  # The same files as for: iapmesh apply -f mesh/
  mesh_files = fileset(path.module, "mesh/**/*.{yaml,yml}")
}

resource "iapmesh_config" "files" {
  name  = "files"
  files = { for name in local.mesh_files : name => file("${path.module}/${name}") }
}
