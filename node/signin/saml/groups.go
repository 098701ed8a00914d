package saml

import (
	"slices"
	"strings"

	"github.com/beevik/etree"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

const whiteSpace = " \t\r\n" // white space as defined by XML

// groupAttributes lists the usual names of the groups attribute, which are matched case-insensitively. It is
// never modified.
var groupAttributes = []string{"groups", "memberOf", "member", "Role", "urn:oid:1.3.6.1.4.1.5923.1.5.1.1",
	"http://schemas.microsoft.com/ws/2008/06/identity/claims/groups", "http://schemas.xmlsoap.org/claims/Group"}

// groupsElsewhere is the attribute that Entra ID sends instead of the groups if a user is in more than 150
// groups (https://learn.microsoft.com/entra/identity-platform/optional-claims).
const groupsElsewhere = "http://schemas.microsoft.com/claims/groups.link"

// The child elements that are recognized in an attribute value. The lists are never modified.
var (
	// nameElements hold a group's name. A value must contain exactly one of them.
	nameElements = []string{"name", "value", "group", "role", "NameID"}
	// detailElements may accompany a name element, as Cloudflare Access sends them.
	detailElements = []string{"id", "email", "description"}
)

// Groups returns the values of the configured groups attribute or, if none is configured, of all usual
// attributes combined. Using only the first would bypass a policy that denies a group listed in another. An
// error explains why the groups are unknown. A single unreadable value causes an error, because it may be a
// denied group.
func (a *Answer) Groups(spec *resource.SAML) ([]string, error) {
	if a.unread != nil {
		return nil, a.unread
	}

	found, sent := []string{}, false
	for _, attribute := range a.elements {
		name := attributeName(attribute)
		if name == groupsElsewhere {
			return nil, identity.WithGroupsCause(identity.GroupsTooMany,
				fault.New(fault.Unauthenticated, "the user is in too many groups for an answer of Entra ID"))
		}
		if chosen := spec.GroupsAttribute; chosen != name && (chosen != "" || !oneOf(name, groupAttributes)) {
			continue
		}
		groups, ok := groupsIn(attribute)
		if !ok {
			return nil, fault.New(fault.Unauthenticated, "attribute %.100q has a value that is not the name of a "+
				"group: let the provider send each name as the text of an AttributeValue", name)
		}
		found, sent = append(found, groups...), true
	}

	if !sent {
		return nil, identity.WithGroupsCause(identity.GroupsNotSent,
			fault.New(fault.Unauthenticated, "the answer has no attribute with groups: let the provider "+
				"send one, and check saml.groups_attribute"))
	}
	return found, nil
}

func attributeName(attribute *etree.Element) string {
	for _, a := range attribute.Attr {
		if a.Space == "" && a.Key == "Name" {
			return strings.Trim(a.Value, whiteSpace)
		}
	}
	return ""
}

func oneOf(name string, names []string) bool {
	return slices.ContainsFunc(names, func(n string) bool { return strings.EqualFold(n, name) })
}

func groupsIn(attribute *etree.Element) (groups []string, ok bool) {
	for _, value := range attribute.ChildElements() {
		name, ok := groupName(value)
		if !ok || value.Tag != "AttributeValue" {
			return nil, false
		}
		if name != "" {
			groups = append(groups, name)
		}
	}
	return groups, textOf(attribute) == ""
}

// groupName returns the group name in one attribute value. The name is empty if the value is empty or
// xsi:nil.
func groupName(value *etree.Element) (name string, ok bool) {
	text, inner := textOf(value), value.ChildElements()
	if len(inner) == 0 {
		kind := value.SelectAttrValue("type", "")
		encoded := strings.HasSuffix(kind, "base64Binary") || strings.HasSuffix(kind, "hexBinary")
		return text, !encoded && (text != "" || !slices.ContainsFunc(value.Attr, mayHoldName))
	}
	named := slices.DeleteFunc(slices.Clone(inner), func(el *etree.Element) bool {
		return oneOf(el.Tag, detailElements)
	})
	if text != "" || len(named) != 1 || !oneOf(named[0].Tag, nameElements) {
		return "", false
	}
	name, ok = groupName(named[0])
	return name, ok && (name != "" || len(inner) == 1)
}

// mayHoldName reports whether an XML attribute is anything other than a namespace declaration, xsi:type,
// xsi:nil or Encoding.
func mayHoldName(a etree.Attr) bool {
	return a.Space != "xmlns" && a.Key != "xmlns" && a.Key != "type" && a.Key != "nil" && a.Key != "Encoding"
}

// textOf returns the text directly inside an element, including text after comments, with surrounding white
// space removed.
func textOf(el *etree.Element) string {
	var text strings.Builder
	for _, child := range el.Child {
		if data, ok := child.(*etree.CharData); ok {
			text.WriteString(data.Data)
		}
	}
	return strings.Trim(text.String(), whiteSpace)
}
