package portal

import (
	"cmp"
	"hash/crc32"
	"html/template"
	"slices"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// This file has the methods that the portal's template uses to render an application's tile.

// tileColors is the number of color classes for initials in the stylesheet: c0, c1 and so on.
const tileColors = 8

// Image returns the application's icon if it is an image, and otherwise "".
func (a application) Image() template.URL {
	return template.URL(a.IconURL()) // safe: either empty or a base64 image
}

// Initials returns the text to show when there is no image: the icon's text, or the first letters of the
// title's first two words.
func (a application) Initials() string {
	words := strings.FieldsFunc(a.Called(), func(r rune) bool {
		return !unicode.In(r, unicode.Letter, unicode.Digit, unicode.Mark) && r != '\'' && r != '’'
	})
	var letters []rune
	for _, word := range words {
		if first := []rune(word)[0]; len(letters) < 2 && unicode.In(first, unicode.Letter, unicode.Digit) {
			letters = append(letters, unicode.ToUpper(first))
		}
	}
	return cmp.Or(a.Icon, string(letters), strings.ToUpper(a.Name[:1]))
}

// Color returns the tile's color index. It depends only on the name, so that users can still find a tile when
// the list changes.
func (a application) Color() uint32 { return crc32.ChecksumIEEE([]byte(a.Name)) % tileColors }

// maxServers is the maximum number of a fleet's servers listed for an account. Users can search for the rest.
const maxServers = 12

// ServersText abbreviates a list of the fleet's servers.
func (a application) ServersText(servers []string) string {
	if len(servers) > maxServers {
		return strings.Join(servers[:maxServers], ", ") + ". Search for more."
	}
	return strings.Join(servers, ", ")
}

// hidesServers reports whether ServersText omits any of the user's servers.
func (a application) hidesServers() bool {
	return slices.ContainsFunc(a.Access, func(access loginapi.Access) bool {
		return len(access.Servers) > maxServers
	})
}
