# Starts three real nodes, checks the mesh status and destroys everything. Requires TF_VAR_binary and TF_VAR_data_dir.

run "deploy" {
  assert {
    condition     = length(output.nodes) == 3
    error_message = "there must be one node in each of three regions"
  }
  assert {
    condition     = output.bootstrap_key_file == "${var.data_dir}/bootstrap.key"
    error_message = "bootstrap_key_file has the wrong path"
  }
}

run "serves" {
  module {
    source = "./tests/verify"
  }
  variables {
    profile = run.deploy.profile
    nodes   = 3
  }
}

run "nothing_to_do" {
  command = plan

  assert {
    condition     = length(terraform_data.node) == 3
    error_message = "the nodes are not in the state"
  }
}
