package main

import (
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// configOwner is the owner ID that an iapmesh_config assigns to its resources, such as "apps/N3QX7TBK2LA".
// The label before the slash is derived from the name, and lets an import find the resources. The random part
// determines ownership, so that two states with the same name cannot delete each other's resources.
type configOwner string

// The two parts and the slash add up to 32 bytes, the leader's limit for an owner ID.
const (
	ownerLabelLength  = 20
	ownerRandomLength = 11
)

// ownerLabel shortens a name that is too long for an owner ID.
func ownerLabel(name string) string {
	if len(name) <= ownerLabelLength {
		return name
	}

	digest := sha256.Sum256([]byte(name))
	suffix := fmt.Sprintf("~%x", digest[:4])
	return name[:ownerLabelLength-len(suffix)] + suffix
}

// parts splits the owner ID into its label and random part. Both are empty if the owner is a standalone
// Terraform resource rather than an iapmesh_config.
func (o configOwner) parts() (label, random string) {
	label, random, ok := strings.Cut(string(o), "/")
	if !ok {
		return "", ""
	}
	return label, random
}

// named returns the owner ID for a name. It keeps the random part if there is one.
func (o configOwner) named(name string) configOwner {
	_, random := o.parts()
	if random == "" {
		random = rand.Text()[:ownerRandomLength]
	}
	return configOwner(ownerLabel(name) + "/" + random)
}

func (o configOwner) hasName(name string) bool {
	label, _ := o.parts()
	return label != "" && label == ownerLabel(name)
}

// describe returns a description of the owner for use in messages.
func (o configOwner) describe() string {
	label, _ := o.parts()
	switch {
	case label != "":
		return fmt.Sprintf("the iapmesh_config named %q", label)
	case o != "":
		return "another Terraform resource"
	}
	return "a writer outside this state"
}

func ownerIn(now *stored, ref resource.Ref) configOwner { return configOwner(now.owners[ref.String()]) }

// isImported reports whether the state was imported and has not been applied since.
func (s configState) isImported() bool { return s.name != "" && s.owner == "" }

// isOwner reports whether the owner ID o refers to this state.
func (s configState) isOwner(o configOwner) bool {
	if s.isImported() {
		return o.hasName(s.name)
	}

	_, own := s.owner.parts()
	_, other := o.parts()
	return own != "" && own == other
}

// mayDelete reports whether a stored resource belongs to this state. A restore erases all owners, so an
// unowned resource also belongs to the state if the state lists it and Terraform wrote it.
func (s configState) mayDelete(doc resource.Document, o configOwner) bool {
	restored := o == "" && s.owner != "" && s.has(doc.Ref()) && doc.Source == terraformSource
	return s.isOwner(o) || restored
}
