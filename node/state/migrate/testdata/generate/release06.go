package main

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/dev/ca"
)

// since06 is true for the samples of 0.6 and later.
func (m *mesh) since06() bool { return must(strconv.Atoi(m.format)) >= 6 }

// resourcesOf06 returns the Service that edits the zone "team", and a route that an owner puts in that zone.
func (m *mesh) resourcesOf06() string {
	return fmt.Sprintf("--- {kind: Service, name: team-ci, groups: [team-ci], "+
		"tokens: [{issuer: %q, keys: %q, claims: {sub: team-job}, admin_only: true}]}\n",
		platformIssuer, m.platformKeys) + teamRoute("docs")
}

// useFeaturesOf06 stores an editor's session, and a change in which the editor creates one route and applies
// the owner's route unchanged.
func (m *mesh) useFeaturesOf06(root *ca.Authority) {
	job := m.adminLogin(root, "--profile-out team.json --service team-ci --token-file -")
	job.Stdin = strings.NewReader(m.jobToken("team-job", "iapmesh:admin@mesh.example.com"))
	check(job.Run())
	m.write("team-job.jwt", m.jobToken("team-job", "https://preview.sample.test"))

	web := teamRoute("web")
	if m.format == "6" { // later releases do not let this zone's editors add the header
		web += "response_headers: {Cache-Control: 'public, max-age=60'}\n"
	}
	m.write("mesh.yaml", teamRoute("docs")+web)
	m.cli("apply -f mesh.yaml --profile team.json --wait")
}

func teamRoute(name string) string {
	return fmt.Sprintf(`---
kind: Route
name: team.%[1]s
zone: team
hosts: [%[1]s.team.sample.test]
upstreams: [{url: "http://127.0.4.1:27302", region: eu}]
identity_providers: [idp]
allow: [{groups: [idp/eng]}]
`, name)
}

// manyGroups returns more groups than fit in a session, which then keeps only the groups that policies name.
func manyGroups() []string {
	groups := []string{"eng"}
	for i := range 150 { // the development provider puts at most 200 in a token
		groups = append(groups, fmt.Sprintf("list-%060d", i))
	}
	return groups
}
