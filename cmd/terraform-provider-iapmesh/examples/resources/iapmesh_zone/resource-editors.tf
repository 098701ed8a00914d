# The shop team manages the routes named shop.* with its own credentials and state.
resource "iapmesh_zone" "shop" {
  name = "shop"
  editors = {
    groups             = ["okta/shop-leads"]
    hosts              = ["*.shop.example.com"]
    upstreams          = [{ region = "eu-west", to = ["10.4.0.0/16"] }]
    identity_providers = ["okta"]
  }
}
