package console

import (
	"crypto/ed25519"

	"github.com/iapmesh/iapmesh/internal/auditread/transcript"
)

type ChartData = chartData

const (
	SessionCookie   = sessionCookie
	SessionMetadata = sessionMetadata
)

var (
	HowSignedIn   = howSignedIn
	NewChart      = newChart
	OwnPath       = ownPath
	VerifySession = verifySession
	Word          = word
)

type RecordingPage = recordingPage

func RenderPart(pieces []*transcript.Piece, from int) (rendered, next int, halted bool) {
	p := newPart(from)
	for _, piece := range pieces {
		if p.add(piece) != nil {
			break
		}
	}
	return p.pieces, p.next, p.halted
}

func SignSession(nodeID string, key ed25519.PrivateKey, s Session) (string, error) {
	return sign(nodeID, key, typeSession, s)
}

func SignAttempt(nodeID string, key ed25519.PrivateKey, claims any) (string, error) {
	return sign(nodeID, key, typeAttempt, claims)
}
