terraform {
  required_version = ">= 1.11"

  required_providers {
    helm    = { source = "hashicorp/helm", version = ">= 3.1, < 4.0" }
    iapmesh = { source = "iapmesh/iapmesh" }
  }
}

provider "helm" {
  kubernetes = { config_path = var.kubeconfig }
}

provider "iapmesh" {
  profile = module.machines.profile
}
