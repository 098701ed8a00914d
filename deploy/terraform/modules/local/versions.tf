terraform {
  required_version = ">= 1.11" # for write-only values and ephemeral resources, which keep secrets out of the state
}
