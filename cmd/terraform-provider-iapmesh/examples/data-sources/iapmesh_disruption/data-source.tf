data "iapmesh_disruption" "maintenance" {
  stop = ["eu-1"]
}

resource "terraform_data" "maintenance" {
  lifecycle {
    precondition {
      condition     = length(data.iapmesh_disruption.maintenance.objections) == 0
      error_message = join(" ", data.iapmesh_disruption.maintenance.objections[*].text)
    }
  }
}
