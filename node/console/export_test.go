package console

import (
	"crypto/ed25519"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	SessionCookie   = sessionCookie
	SessionMetadata = sessionMetadata
)

var (
	OwnPath       = ownPath
	VerifySession = verifySession
	Word          = word
)

func SignSession(nodeID string, key ed25519.PrivateKey, s Session) (string, error) {
	return sign(nodeID, key, typeSession, s)
}

func SignAttempt(nodeID string, key ed25519.PrivateKey, claims any) (string, error) {
	return sign(nodeID, key, typeAttempt, claims)
}

func AdviceFor(kind iapmeshv1.WarningKind) []string {
	a, _ := adviceFor(kind)
	return []string{a.title, a.meaning, a.do}
}
