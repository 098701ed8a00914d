data "iapmesh_disruption" "maintenance" {
  stop = ["eu-west-1"]
}

# To fail the plan, use the same condition as a precondition of the machine.
check "maintenance" {
  assert {
    condition     = length(data.iapmesh_disruption.maintenance.objections) == 0
    error_message = join(" ", data.iapmesh_disruption.maintenance.objections[*].text)
  }
}
