# The data center machines create the mesh and store its state and audit log.
module "machines" {
  source       = "../../modules/hosts"
  trust_domain = "mesh.${var.domain}"
  profile      = "~/.config/iapmesh/profiles/hybrid.json"
  package      = { file = var.package }
  ssh          = var.ssh

  hosts = { for name, machine in var.machines : name => merge(
    { region = "eu-west", roles = ["control", "proxy", "aggregator"] }, machine,
  ) }

  files  = { "apps.crt" = "apps.crt", "apps.key" = "apps.key" }
  config = { tls = { certificates = [{ cert_file = "/etc/iapmesh/files/apps.crt", key_file = "/etc/iapmesh/files/apps.key" }] } }
}

locals {
  cluster = { release = "us", region = "us-east", namespace = "iapmesh", secret = "iapmesh-join" }
}

# The key is piped from the mesh into the Secret, so Terraform never sees it. After a failure, the next apply rotates
# the key again, which brings the Secret and the mesh back in sync.
resource "terraform_data" "join_key" {
  triggers_replace = var.key_version

  provisioner "local-exec" {
    interpreter = ["bash"]
    command     = "${path.module}/store-join-key.sh"
    environment = {
      IAPMESH_PROFILE = module.machines.profile
      KUBECONFIG      = pathexpand(var.kubeconfig)
      REGION          = local.cluster.region
      NAMESPACE       = local.cluster.namespace
      SECRET          = local.cluster.secret
    }
  }
}

# Kubernetes retains the pods' volumes. Delete them on destroy, or the pods of a later mesh would start as nodes of this
# mesh.
resource "terraform_data" "disks" {
  input = merge(local.cluster, { kubeconfig = var.kubeconfig })

  provisioner "local-exec" {
    when        = destroy
    command     = "kubectl delete pvc --namespace ${self.input.namespace} --selector app.kubernetes.io/instance=${self.input.release}"
    environment = { KUBECONFIG = pathexpand(self.input.kubeconfig) }
  }
}

# The pods are only proxies, so an attacker who compromises the cluster does not gain control of the mesh.
module "cluster" {
  source       = "../../modules/kubernetes"
  name         = local.cluster.release
  namespace    = local.cluster.namespace
  image        = var.image
  region       = local.cluster.region
  roles        = ["proxy"]
  replicas     = 2
  join         = { addresses = module.machines.join_addresses, secret = local.cluster.secret }
  nodes_domain = "${local.cluster.region}.mesh.${var.domain}"
  tls_secrets  = ["apps"]
  values       = [yamlencode({ service = { type = var.service_type } })]

  depends_on = [terraform_data.join_key, terraform_data.disks]
}
