variable "domain" {
  description = "Your domain. Users sign in at auth.DOMAIN, and open APPLICATION.DOMAIN."
  type        = string
}

variable "machines" {
  description = "The machines of the data centre, by name: their address and their host_key."
  type        = map(map(string))
}

variable "ssh" {
  description = "How to log in to the machines, as for modules/hosts."
  type        = map(string)
}

variable "package" {
  description = "Path of iapmesh's deb or rpm package."
  type        = string
}

variable "image" {
  description = "iapmesh's image, in your registry."
  type        = string
}

variable "kubeconfig" {
  description = "Path of the kubeconfig. Its current context names the cluster."
  type        = string
  default     = "~/.kube/config"
}

variable "service_type" {
  description = "Type of the Service through which users reach the pods."
  type        = string
  default     = "LoadBalancer"
}

variable "key_version" {
  description = "Raise it to rotate the provisioning key of the pods."
  type        = number
  default     = 1
}

variable "issuer" {
  description = "Issuer of your OpenID provider."
  type        = string
}

variable "issuer_ca_file" {
  description = "Path of the CA of the provider's certificate, if this is a private CA."
  type        = string
  default     = null
}

variable "client_secret" {
  description = "Secret of the client iapmesh at the provider. Set it in the environment: TF_VAR_client_secret."
  type        = string
  ephemeral   = true
}

variable "applications" {
  description = "The applications, by name: their url, the region whose proxies reach it, and the group that may open it."
  type        = map(map(string))
}
