package mcp

import (
	"crypto/cipher"
	"encoding/base64"
	"strings"
)

// SessionHeader is the header that identifies a session in revisions before 2026-07-28.
const SessionHeader = "Mcp-Session-Id"

// Session is an MCP session at one instance of a server. The client receives it encrypted, so that any node
// can find the instance and other users cannot use the session.
type Session struct {
	Upstream string // must not contain a newline
	ID       string // the server's session ID
}

// Owner identifies who may use a session.
type Owner struct{ Route, Subject string }

func (o Owner) bytes() []byte { return []byte("mcp session\n" + o.Route + "\n" + o.Subject) }

// Seal encrypts the session into the ID that the client receives. The cipher must generate its own nonces.
func (s Session) Seal(aead cipher.AEAD, owner Owner) string {
	return base64.RawURLEncoding.EncodeToString(aead.Seal(nil, nil, []byte(s.Upstream+"\n"+s.ID), owner.bytes()))
}

// OpenSession decrypts an ID that Seal returned for the same owner.
func OpenSession(aead cipher.AEAD, owner Owner, id string) (s Session, ok bool) {
	sealed, err := base64.RawURLEncoding.DecodeString(id)
	if err != nil {
		return s, false
	}
	plain, err := aead.Open(nil, nil, sealed, owner.bytes())
	if err != nil {
		return s, false
	}
	s.Upstream, s.ID, ok = strings.Cut(string(plain), "\n")
	return s, ok
}
