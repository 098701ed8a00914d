package deploy_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const allowAdminPublic = `provider "iapmesh" { allow_public = ["admin"] }`

func TestTerraformConfigNeedsAllowPublicToExposePath(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	shop := routeDocument("shop", "allow = [{ anyone = true }]")
	const admin = `{ kind = "Route", name = "admin", hosts = ["shop.example.com"], path = "/staff",
		answer = { status = 200 } }`

	m.tf.write(configBlock("main", shop, admin, forbidDocument("shop")))
	m.tf.run("apply -auto-approve")

	m.tf.write(configBlock("main", shop))
	m.tf.refuses("plan", "shop.example.com/staff becomes public", `allow_public = ["admin", "shop"]`)

	m.tf.write(allowAdminPublic, configBlock("main", shop, forbidDocument("shop")))
	m.tf.run("apply -auto-approve")
	m.requireResources("route/shop", "policy/shop-admin")

	m.tf.run("destroy -auto-approve")
	m.requireResources()
}

func TestTerraformSingleResourcesNeedAllowPublicExceptInDestroy(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	shop := block("route", "shop", `name = "shop"`, `hosts = ["shop.example.com"]`, "answer = { status = 200 }",
		"allow = [{ anyone = true }]")
	admin := block("route", "admin", `name = "admin"`, "hosts = iapmesh_route.shop.hosts", `path = "/staff"`,
		"answer = { status = 200 }")
	guard := block("policy", "guard", `name = "guard"`, `cedar = <<-EOT
		@id("guard") forbid (principal, action, resource == Route::"${iapmesh_route.shop.name}")
		when { context.http.under.contains("/admin") };
		EOT`)

	m.tf.write(shop, admin, guard)
	m.tf.run("apply -auto-approve")

	m.tf.write(shop)
	m.tf.refuses("apply -auto-approve", `allow_public = ["admin"]`, `allow_public = ["shop"]`)
	m.requireResources("route/shop", "route/admin", "policy/guard")

	m.tf.write(allowAdminPublic, shop, guard)
	m.tf.run("apply -auto-approve")
	m.requireResources("route/shop", "policy/guard")

	t.Log("Terraform deletes the route and the policy before the public route that they depend on")
	m.tf.write(shop, admin, guard)
	m.tf.run("apply -auto-approve")
	m.tf.run("destroy -auto-approve")
	m.requireResources()
}
