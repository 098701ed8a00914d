package login

import (
	"cmp"
	"hash/crc32"
	"html/template"
	"strconv"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/node/resource"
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

// connection says how to reach a TCP application.
type connection struct {
	Command string
	Local   string // where other programs connect while Command runs; empty for SSH
	Then    string // what the user does next, on a route with a gateway
}

// Connection is nil for a website. Its command needs no quotes: it has no text but a port and a host. Whether
// that is the route's or was typed, it has only letters, digits, dots and hyphens, with no hyphen first.
func (a application) Connection() *connection {
	const ssh = "ssh -o ProxyCommand='iapmesh connect %h:%p' "
	port, err := strconv.Atoi(a.TCPPort())
	switch {
	case err != nil:
		return nil
	case strings.HasPrefix(a.Address, "*"):
		return a.fleetConnection()
	case a.Gateway() == resource.SchemeSSH:
		return &connection{Command: "iapmesh ssh-config " + strings.TrimSuffix(a.Address, ":22") +
			" >> ~/.ssh/config", Then: "Run it once. Then: ssh ACCOUNT@" + a.at.Host}
	case a.Gateway() == resource.SchemePostgres:
		return &connection{Command: "iapmesh connect " + a.Address + " -- psql",
			Then: "Add -U ROLE and the database name."}
	case a.Gateway() == resource.SchemeMySQL:
		return &connection{Command: "iapmesh connect " + a.Address + " -- mysql",
			Then: "Add -u ACCOUNT and the database name."}
	case port == 22:
		return &connection{Command: ssh + a.at.Host}
	case port == 2222:
		return &connection{Command: ssh + "-p 2222 " + a.at.Host}
	}
	// The same port may need root, and a database on the user's own computer may have it.
	const shift, lastPort = 10_000, 65_535
	if port += shift; port > lastPort {
		port -= 2 * shift
	}
	local := "127.0.0.1:" + strconv.Itoa(port)
	return &connection{Command: "iapmesh connect " + a.Address + " --listen " + local, Local: local}
}
