package main

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Terraform renames a resource before it updates the resources that refer to it. But the mesh rejects
// dangling references, and rules with a mix of both names would leave gaps. So the rename also updates the
// references. See docs/decisions/0111-terraform-owns-and-renames-resources.md.

// follower is a resource whose references are updated along with a rename.
type follower struct {
	before [32]byte // hash before the update
	after  resource.Document
}

// followers returns the resources that refer to the old name, updated to use the new name. If such resources
// exist but must not be updated, obstacle gives the reason.
func (c change) followers(now *stored) (followers []follower, obstacle string) {
	old, name := c.before.Ref(), c.after.Ref().Name

	// The stored version differs from the state if an earlier rename in this run updated its references.
	onlyRenames := differsOnlyInName(c.before, c.after) || slices.ContainsFunc(now.docs,
		func(doc resource.Document) bool { return doc.Ref() == old && differsOnlyInName(doc, c.after) })

	for _, doc := range now.docs {
		if !refersTo(doc, old) {
			continue
		}

		// The provider cannot see whether the user has also updated the references in the Terraform
		// configuration. So update them only if every rule keeps its meaning, whether or not the user has.
		switch {
		case !onlyRenames:
			return nil, fmt.Sprintf("%s refers to it, and other attributes change together with the name", doc.Ref())
		case now.has(c.after.Ref()):
			return nil, fmt.Sprintf("%s refers to it, and %s already exists", doc.Ref(), c.after.Ref())
		case !now.isFromTerraform(doc):
			return nil, fmt.Sprintf("%s refers to it, and Terraform has not written that resource", doc.Ref())
		}

		after, err := withRenamed(doc, old, name)
		if err != nil {
			return nil, err.Error()
		}
		followers = append(followers, follower{before: doc.Hash, after: after})
	}
	return followers, ""
}

// differsOnlyInName reports whether two documents are equal except for their names. It relies on the name
// directly following the kind in canonical JSON.
func differsOnlyInName(a, b resource.Document) bool {
	field := func(d resource.Document) []byte { return []byte(`"name":` + strconv.Quote(d.Ref().Name)) }
	return bytes.Equal(bytes.Replace(a.JSON, field(a), field(b), 1), b.JSON)
}

// refersTo reports whether a document names another resource.
func refersTo(doc resource.Document, target resource.Ref) bool {
	if !bytes.Contains(doc.JSON, []byte(target.Name)) {
		return false
	}

	r := renamer{target: target, to: target.Name}
	r.spec(doc.Spec)
	return r.found
}

// withRenamed returns a copy of doc in which references to target use the name to.
func withRenamed(doc resource.Document, target resource.Ref, to string) (resource.Document, error) {
	clone, err := resource.FromJSON(doc.Ref(), doc.JSON, doc.Source)
	if err != nil {
		return clone, err
	}

	r := renamer{target: target, to: to}
	r.spec(clone.Spec)
	return resource.NewDocument(clone.Spec, doc.Source)
}

// renamer finds and replaces the references to one resource. If to equals the current name, it only searches
// and modifies nothing.
type renamer struct {
	target resource.Ref
	to     string
	found  bool
}

func (r *renamer) spec(spec resource.Spec) {
	switch s := spec.(type) {
	case *resource.Route:
		r.name("Zone", &s.Zone)
		r.names("IdentityProvider", s.IdentityProviders)
		if s.SSH != nil && s.SSH.PersonalAccounts != nil {
			r.name("IdentityProvider", &s.SSH.PersonalAccounts.Provider)
		}
		for _, item := range slices.Concat(s.Allow, s.Deny) {
			r.qualifiedNames(item.Groups, item.Users)
			r.names("Service", item.Services)
			r.names("Schedule", item.Hours)
			r.names("DeviceAuthority", item.Devices)
		}
	case *resource.Policy:
		r.cedar(&s.Cedar)
	case *resource.Zone:
		r.names("Zone", s.Parents)
		if s.Editors != nil {
			r.qualifiedNames(s.Editors.Groups)
			r.names("IdentityProvider", s.Editors.IdentityProviders)
		}
	case *resource.TemporaryGroup:
		r.qualifiedNames(s.Requesters, s.Approvers)
	case *resource.Settings:
		r.qualifiedNames(s.Console.Viewers, s.Console.Operators, s.Console.Owners)
	}
}

func (r *renamer) replace(text *string, replacement string) {
	r.found = true
	if *text != replacement {
		*text = replacement
	}
}

func (r *renamer) name(kind string, name *string) {
	if r.target == (resource.Ref{Kind: kind, Name: *name}) {
		r.replace(name, r.to)
	}
}

func (r *renamer) names(kind string, names []string) {
	for i := range names {
		r.name(kind, &names[i])
	}
}

// qualifiedName updates a reference in a user or group name, such as "okta/finance", "temporary/oncall" or
// "email:okta/ADDRESS".
func (r *renamer) qualifiedName(name *string) {
	provider, rest, _ := strings.Cut(*name, "/")
	switch {
	case r.target == resource.Ref{Kind: "IdentityProvider", Name: provider}:
		r.replace(name, r.to+"/"+rest)
	case r.target.Kind == "IdentityProvider" && provider == resource.ConsoleEmailPrefix+r.target.Name:
		r.replace(name, resource.ConsoleEmailPrefix+r.to+"/"+rest)
	case r.target == resource.Ref{Kind: "TemporaryGroup", Name: rest} && provider == identity.TemporaryProvider:
		r.replace(name, identity.TemporaryPrefix+r.to)
	}
}

func (r *renamer) qualifiedNames(lists ...[]string) {
	for _, names := range lists {
		for i := range names {
			r.qualifiedName(&names[i])
		}
	}
}

var (
	// cedarEntity matches Zone::"inner".
	cedarEntity = regexp.MustCompile(`\b(Route|Zone|Service|Group|User)(\s*::\s*)"((?:[^"\\]|\\.)*)"`)
	// cedarSetTest matches active.contains("office") and devices.containsAny(["laptops", "phones"]).
	cedarSetTest = regexp.MustCompile(`\b(active|devices)\s*\.\s*contains(?:Any|All)?\s*\([^)]*\)`)
)

// cedar updates the references in a Cedar policy. It edits the source text, to preserve layout and comments.
func (r *renamer) cedar(text *string) {
	edited := cedarEntity.ReplaceAllStringFunc(*text, func(entity string) string {
		m := cedarEntity.FindStringSubmatch(entity)
		kind, id := m[1], m[3]
		if kind == "Group" || kind == "User" {
			r.qualifiedName(&id)
		} else {
			r.name(kind, &id)
		}
		return kind + m[2] + `"` + id + `"`
	})

	set := map[string]string{"Schedule": "active", "DeviceAuthority": "devices"}[r.target.Kind]
	quoted := strconv.Quote(r.target.Name)
	edited = cedarSetTest.ReplaceAllStringFunc(edited, func(test string) string {
		if cedarSetTest.FindStringSubmatch(test)[1] == set && strings.Contains(test, quoted) {
			r.replace(&test, strings.ReplaceAll(test, quoted, strconv.Quote(r.to)))
		}
		return test
	})

	if edited != *text {
		*text = edited
	}
}
