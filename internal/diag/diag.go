// Package diag defines the machine-readable parts of diagnostics: warnings, doctor's checks, the findings of
// apply, errors, and the causes of denials.
//
// A diagnostic has a text for people, a code that identifies the problem, and a list of the objects that it
// concerns. Programs use the code and the objects, and never the text. Codes are part of the API: once
// released, a code keeps its spelling and its meaning.
//
// Text is unreliable because its lists are shortened and its wording changes. Codes are strings instead of
// enum values, so a program can display a code that it does not know. They need no feature gate, because
// older programs ignore them.
package diag

import (
	"slices"
	"strings"
)

// Kind is the type of an object that a diagnostic concerns.
type Kind string

// The kinds of objects, in addition to those that [Resource] derives from resource kinds.
const (
	Address          Kind = "address"          // a route's address: HOST/PATH, or HOST:PORT for TCP
	Admin            Kind = "admin"            // identified by name
	Device           Kind = "device"           // identified by AUTHORITY/ID
	Group            Kind = "group"            // identified by the name used in rules
	Host             Kind = "host"             // identified by DNS name
	IdentityProvider Kind = "identityprovider" // identified by name
	Key              Kind = "key"              // a provisioning key, by ID
	Membership       Kind = "membership"       // a request for a temporary group, by ID
	Node             Kind = "node"             // identified by ID
	Policy           Kind = "policy"           // identified by name
	Region           Kind = "region"           // identified by name
	Revision         Kind = "revision"         // a change to the configuration, as in 1.42
	Route            Kind = "route"            // identified by name
	Secret           Kind = "secret"           // identified by name
	Upstream         Kind = "upstream"         // identified by URL, without a trailing slash
	User             Kind = "user"             // identified by subject or email address
)

// Resource returns the kind of object for a kind of configuration resource, such as "Route".
func Resource(kind string) Kind { return Kind(strings.ToLower(kind)) }

// Ref returns the reference to an object, such as "route/wiki". The name may contain slashes.
func (k Kind) Ref(name string) string { return string(k) + "/" + name }

// Refs returns a reference for each name.
func (k Kind) Refs(names ...string) []string {
	refs := make([]string, len(names))
	for i, name := range names {
		refs[i] = k.Ref(name)
	}
	return refs
}

// Names returns the names of the referenced objects that have this kind.
func (k Kind) Names(refs []string) []string {
	var names []string
	for _, ref := range refs {
		if name, ok := strings.CutPrefix(ref, k.Ref("")); ok {
			names = append(names, name)
		}
	}
	return names
}

// Concerns reports whether a diagnostic lists the object.
func Concerns(diagnostic interface{ GetObjects() []string }, kind Kind, name string) bool {
	return slices.Contains(diagnostic.GetObjects(), kind.Ref(name))
}
