package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestApplyRenamesRouteInOneChange(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	line := newCommandLine(t, nodetest.Start(t, "eu-west"))
	const route = "kind: Route\nhosts: [r.localhost]\nanswer: {status: 200}\nallow: [{anyone: true}]\nname: "

	line.expectOutput(0, "create", route+"old", "apply", "-f", "-", "--wait")
	line.expectOutput(1, "--delete route/OLD_NAME", route+"new", "apply", "-f", "-")
	line.expectOutput(2, "expected TYPE/NAME", route+"new", "apply", "-f", "-", "--delete", "old")
	line.expectOutput(1, "no Route/odl", route+"new", "apply", "-f", "-", "--delete", "route/odl")
	line.expectOutput(1, "cannot be both applied and deleted", route+"old", "apply", "-f", "-", "--delete", "route/old")
	line.expectOutput(0, "-name: old", route+"new", "diff", "-f", "-", "--delete", "route/old", "--requests", "0")
	line.expectOutput(1, `no route "new"`, "", "get", "route", "new")

	line.expectOutput(0, "delete  Route/old", route+"new", "apply", "-f", "-", "--delete", "route/old", "--wait")
	line.expectOutput(0, "r.localhost", "", "get", "route", "new")
	line.expectOutput(1, `no route "old"`, "", "get", "route", "old")
}

func TestApplyDeletesSeveralResourcesWithoutFiles(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	line := newCommandLine(t, nodetest.Start(t, "eu-west"))
	const files = `{kind: Route, name: pay, hosts: [pay.localhost], answer: {status: 200}, allow: [{anyone: true}]}
---
kind: Policy
name: closed
cedar: '@id("closed") forbid (principal, action, resource == Route::"pay");'
`
	line.expectOutput(0, "create", files, "apply", "-f", "-")

	line.expectOutput(2, "--filename is required", "", "apply")
	line.expectOutput(2, "--prune requires --filename", "", "apply", "--delete", "policy/closed", "--prune", "--yes")
	line.expectOutput(1, "no Route/typo", "", "apply", "--delete", "policy/closed", "--delete", "route/typo")
	line.expectOutput(0, "closed", "", "get", "policy", "closed")

	line.expectOutput(0, "Route/pay", "", "apply", "--delete", "policy/closed", "--delete", "route/pay")
	line.expectOutput(1, `no route "pay"`, "", "get", "route", "pay")
	line.expectOutput(1, `no policy "closed"`, "", "get", "policy", "closed")
}
