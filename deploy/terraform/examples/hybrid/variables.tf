variable "domain" {
  description = "Base domain. Users sign in at auth.DOMAIN and access applications at APPLICATION.DOMAIN."
  type        = string
}

variable "machines" {
  description = "Data center machines, keyed by name, each with an address and host_key."
  type        = map(map(string))
}

variable "ssh" {
  description = "SSH connection settings, as in modules/hosts."
  type        = map(string)
}

variable "package" {
  description = "Path to the iapmesh deb or rpm package."
  type        = string
}

variable "image" {
  description = "The iapmesh container image in your registry. `make release` builds it."
  type        = string
}

variable "kubeconfig" {
  description = "Path to the kubeconfig file. Its current context selects the cluster."
  type        = string
  default     = "~/.kube/config"
}

variable "service_type" {
  description = "Type of the Service through which users reach the pods."
  type        = string
  default     = "LoadBalancer"
}

variable "key_version" {
  description = "Increment this number to rotate the pods' provisioning key."
  type        = number
  default     = 1
}

variable "issuer" {
  description = "Issuer URL of your OIDC identity provider."
  type        = string
}

variable "issuer_ca_file" {
  description = "Path to the CA certificate, if the identity provider uses a private CA."
  type        = string
  default     = null
}

variable "client_secret" {
  description = "OIDC client secret for the iapmesh client. Set it with the TF_VAR_client_secret environment variable."
  type        = string
  ephemeral   = true
}

variable "applications" {
  description = "Applications, keyed by name, each with its url, the region whose proxies can reach it, and the group allowed to access it."
  type        = map(map(string))
}
