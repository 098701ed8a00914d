package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// referenceTemplate contains every kind of reference. <Kind> stands for the name of a resource of that
// kind. All resources start out named "old", and "old" also appears in places that are not references.
const referenceTemplate = `
kind: Route
name: app
title: old
hosts: [old.example.com]
answer: {status: 200}
zone: <Zone>
identity_providers: [<IdentityProvider>, older]
allow:
- {groups: [<IdentityProvider>/old, temporary/<TemporaryGroup>, older/old], devices: [<DeviceAuthority>]}
- {services: [<Service>], hours: [<Schedule>]}
deny: [{users: [<IdentityProvider>/ana], groups: [service/old]}]
---
kind: Route
name: shell
hosts: [shell.example.com]
upstreams:
- url: ssh://127.0.0.1:9
  host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl
identity_providers: [<IdentityProvider>]
ssh: {personal_accounts: {provider: <IdentityProvider>, domain: example.com}}
---
kind: Policy
name: guard
cedar: |
  @id("old") forbid (principal == Service::"<Service>", action, resource in Zone :: "<Zone>")
  when { resource == Route::"<Route>" || resource == Route::"older" || resource.getTag("team") == "old" }
  unless { principal in [Group::"<IdentityProvider>/old", Group::"temporary/<TemporaryGroup>"] }
  unless { principal == User::"<IdentityProvider>/ana" || context.time.active.contains("<Schedule>") }
  unless { context.session.devices.containsAny(["older", "<DeviceAuthority>"]) };
---
kind: Zone
name: child
parents: [<Zone>]
editors: {groups: [<IdentityProvider>/old, service/old], hosts: [old.example.org], identity_providers: [<IdentityProvider>]}
---
kind: TemporaryGroup
name: oncall
requesters: [<IdentityProvider>/a]
approvers: [<IdentityProvider>/b]
max: 1h
---
kind: Settings
name: mesh
issuer: https://auth.example.com
sign_in_host: auth.example.com
console: {hosts: [console.example.com], viewers: [<IdentityProvider>/a], owners: [<IdentityProvider>/b, "email:<IdentityProvider>/c@example.com"]}
`

func parse(text string) []resource.Document {
	docs := must.Get(resource.Parse("mesh.yaml", []byte(text)))
	for i := range docs {
		docs[i].Source = terraformSource
	}
	return docs
}

// documentsWithRenamedKind returns the template's documents with the resource of the given kind named "new"
// and all others named "old".
func documentsWithRenamedKind(renamed string) []resource.Document {
	text := strings.ReplaceAll(referenceTemplate, "<"+renamed+">", "new")
	for _, kind := range resource.Kinds() {
		text = strings.ReplaceAll(text, "<"+kind+">", "old")
	}
	return parse(text)
}

func TestRenamingResourceUpdatesReferencesToIt(t *testing.T) {
	t.Parallel()
	for _, kind := range resource.Kinds() {
		unreferenced := slices.Contains([]string{"Policy", "Settings"}, kind)
		if strings.Contains(referenceTemplate, "<"+kind+">") == unreferenced {
			t.Errorf("%s: add the references to this kind to the test, and to renamer", kind)
		}

		target, want := resource.Ref{Kind: kind, Name: "old"}, documentsWithRenamedKind(kind)
		for i, doc := range documentsWithRenamedKind("") {
			got := must.Get(withRenamed(doc, target, "new"))
			if diff := cmp.Diff(string(want[i].JSON), string(got.JSON)); diff != "" {
				t.Errorf("rename %s, in %s (-want +got):\n%s", target, doc.Ref(), diff)
			}
			if refers := refersTo(doc, target); refers != (want[i].Hash != doc.Hash) {
				t.Errorf("refersTo(%s, %s) = %t, want true if and only if the rename changes the document",
					doc.Ref(), target, refers)
			}
		}
	}
}

func TestRenameUpdatesReferencesOnlyIfRulesKeepMeaning(t *testing.T) {
	t.Parallel()
	const child = "{kind: Zone, name: child, parents: [old]}"
	for name, tc := range map[string]struct {
		stored, after, source, owner string
		obstacle                     string
	}{
		"only the name": {stored: child, source: terraformSource},
		"adopted":       {stored: child, source: "mesh.yaml:1", owner: "state"},
		"from a file":   {stored: child, source: "mesh.yaml:1", obstacle: "has not written"},
		"more changes":  {stored: child, after: ", parents: [outer]", obstacle: "other attributes"},
		"name in use":   {stored: child + "\n---\n{kind: Zone, name: new}", obstacle: "already exists"},
	} {
		now := &stored{docs: parse(tc.stored), hashes: map[string][]byte{},
			owners: map[string]string{"Zone/child": tc.owner}}
		now.docs[0].Source = tc.source
		for _, d := range now.docs {
			now.hashes[d.Ref().String()] = d.Hash[:]
		}

		rename := change{before: parse("{kind: Zone, name: old}")[0],
			after: parse("{kind: Zone, name: new" + tc.after + "}")[0]}
		followers, obstacle := rename.followers(now)
		if (len(followers) == 1) != (tc.obstacle == "") || !strings.Contains(obstacle, tc.obstacle) {
			t.Errorf("%s: %d documents follow the rename, obstacle = %q; want obstacle %q, and one document only if there is no obstacle",
				name, len(followers), obstacle, tc.obstacle)
		}
	}
}
