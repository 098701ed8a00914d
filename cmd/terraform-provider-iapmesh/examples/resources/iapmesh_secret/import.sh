terraform import iapmesh_secret.shop_client shop-client

# A secret of one region: NAME/REGION, or NAME/REGION/ROUTES
terraform import iapmesh_secret.orders_token orders-token/eu-west
