package mcp

import (
	"crypto/cipher"
	"encoding/base64"
	"strings"
)

// SessionHeader names a session of the revisions before 2026-07-28.
const SessionHeader = "Mcp-Session-Id"

// Session is a session at one instance of a server. The client gets it encrypted. So every node finds the
// instance, and other users cannot use the session.
type Session struct {
	Upstream string // has no line break
	ID       string // as the server knows it
}

// Owner is who may use a session.
type Owner struct{ Route, Subject string }

func (o Owner) bytes() []byte { return []byte("mcp session\n" + o.Route + "\n" + o.Subject) }

// Seal returns the id for the client. The cipher chooses its own nonces.
func (s Session) Seal(with cipher.AEAD, owner Owner) string {
	return base64.RawURLEncoding.EncodeToString(with.Seal(nil, nil, []byte(s.Upstream+"\n"+s.ID), owner.bytes()))
}

// OpenSession reads what Seal has returned for the same owner.
func OpenSession(with cipher.AEAD, owner Owner, id string) (s Session, ok bool) {
	sealed, err := base64.RawURLEncoding.DecodeString(id)
	if err != nil {
		return s, false
	}
	plain, err := with.Open(nil, nil, sealed, owner.bytes())
	if err != nil {
		return s, false
	}
	s.Upstream, s.ID, ok = strings.Cut(string(plain), "\n")
	return s, ok
}
