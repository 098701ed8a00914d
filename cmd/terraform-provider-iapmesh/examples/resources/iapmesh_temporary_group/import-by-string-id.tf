import {
  to = iapmesh_temporary_group.prod_admin
  id = "prod-admin"
}
