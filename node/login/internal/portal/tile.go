package portal

import (
	"cmp"
	"hash/crc32"
	"html/template"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/node/internal/routetext"
)

// How the portal shows one application.

// tileColors is how many classes the stylesheet has for initials: c0, c1 and so on.
const tileColors = 8

// Image is the icon, if it is an image.
func (a application) Image() template.URL {
	return template.URL(a.IconURL()) // it is empty, or an image in base64
}

// Initials stand where there is no image: the icon's text, or the first letters of the first two words.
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

// Color depends only on the name, so users find a tile again when the list changes.
func (a application) Color() uint32 { return crc32.ChecksumIEEE([]byte(a.Name)) % tileColors }

// Connection is nil for a website. Its command needs no quotes: it has no text but a port and a host. Whether
// that is the route's or was typed, it has only letters, digits, dots and hyphens, with no hyphen first.
func (a application) Connection() *routetext.Connection {
	if strings.HasPrefix(a.Address, "*") {
		return a.fleetConnection()
	}
	return routetext.Connect(a.Route, a.at.Host)
}
