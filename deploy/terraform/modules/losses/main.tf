# Refuses a plan that could lose the quorum, data or access, until the user accepts each loss by name. The other modules
# call this module, so that all plans share one kind of confirmation. See docs/deploying.md#confirm-a-loss.

terraform {
  required_version = ">= 1.11"
}

variable "losses" {
  description = <<-EOT
    What this plan could lose, by name, with the safe way to make the edit. A name must be known during the plan, and
    must describe this edit, so that accepting it does not also accept the next one.
  EOT
  type        = map(string)
}

variable "accept_loss" {
  description = "The user's confirmations: the time at which each expires, by the name of the loss."
  type        = map(string)
}

variable "notes" {
  description = "What the user should know about a plan that loses nothing, such as a brief outage or a further step."
  type        = list(string)
  default     = []
}

locals {
  latest_expiry = timeadd(plantimestamp(), "24h")

  # A later expiry is invalid, because it would turn the check off for good.
  accepted = [for name, expiry in var.accept_loss : name
    if try(timecmp(plantimestamp(), expiry) <= 0 && timecmp(expiry, local.latest_expiry) <= 0, false)
  ]
  refused = setsubtract(keys(var.losses), local.accepted)
}

resource "terraform_data" "refusal" {
  lifecycle {
    precondition {
      condition = length(local.refused) == 0
      error_message = join("\n\n", concat([for name in local.refused : var.losses[name]], [
        for name in setintersection(local.refused, keys(var.accept_loss)) :
        "The confirmation of \"${name}\" has expired, or is not a time within the next 24 hours."
        ], [
        for name in setsubtract(keys(var.accept_loss), keys(var.losses)) : "accept_loss names \"${name}\", which is not a loss of this plan."
        ], [
        "To go ahead anyway, confirm the loss. The confirmation expires at the time that it gives:",
        "  accept_loss = { ${join(", ", [for name in keys(var.losses) : "${jsonencode(name)} = \"${local.latest_expiry}\""])} }",
      ]))
    }
  }
}

# Terraform gives every failed check the same title, and prints only the first of several, so one check has all notes.
check "note" {
  assert {
    condition     = length(var.notes) == 0 || length(local.refused) > 0
    error_message = join("\n\n", concat(["This is a note, not a failure. It does not stop the plan."], var.notes))
  }
}
