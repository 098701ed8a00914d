package pgport

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"fmt"
	"strings"
)

// A password that is reused across runs is never sent in cleartext. The client authenticates with
// SCRAM-SHA-256 (RFC 5802, RFC 7677) instead, so it can be configured never to reveal the password to another
// process that binds the port while the command is not running.

const (
	mechanism  = "SCRAM-SHA-256"
	iterations = 4096 // as in PostgreSQL
	// minPasswordLen makes it infeasible to brute-force a random password from a recorded proof.
	minPasswordLen = 16
)

// verifier checks SCRAM client proofs for one password.
type verifier struct{ salt, storedKey, serverKey []byte }

// Keep returns a Port with a password that the user reuses across runs.
func Keep(password string) (*Port, error) {
	// Allow only printable ASCII, because clients would normalize other characters (RFC 4013).
	isOther := func(r rune) bool { return r < ' ' || r > '~' }
	if len(password) < minPasswordLen || strings.ContainsFunc(password, isOther) {
		return nil, fmt.Errorf("the password must be one line of at least %d ASCII characters", minPasswordLen)
	}
	salt := []byte(rand.Text())
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	if err != nil {
		return nil, err
	}
	stored := sha256.Sum256(sign(salted, "Client Key"))
	return &Port{Password: password, scram: &verifier{salt, stored[:], sign(salted, "Server Key")}}, nil
}

func sign(key []byte, text string) []byte {
	h := hmac.New(sha256.New, key)
	h.Write([]byte(text))
	return h.Sum(nil)
}

func (c *Conn) askForProof(v *verifier) error {
	encode := base64.StdEncoding.EncodeToString
	answer, err := c.challenge(authSASL, mechanism+"\x00\x00")
	if err != nil {
		return err
	}

	// The response is SCRAM-SHA-256, a length, and n,,n=NAME,r=NONCE. The port has no TLS, so there is no
	// channel binding.
	answer, ok := strings.CutPrefix(answer, mechanism+"\x00")
	const lengthSize, headerSize = 4, len("n,,")
	if !ok || len(answer) < lengthSize+headerSize {
		return ErrPassword
	}
	header, clientFirst := answer[lengthSize:][:headerSize], answer[lengthSize+headerSize:]
	_, nonce, ok := strings.Cut(clientFirst, ",r=")
	if !ok || header != "n,," && header != "y,," {
		return ErrPassword
	}

	nonce += rand.Text()
	serverFirst := fmt.Sprintf("r=%s,s=%s,i=%d", nonce, encode(v.salt), iterations)
	answer, err = c.challenge(authSASLContinue, serverFirst)
	if err != nil {
		return err
	}

	clientFinal := "c=" + encode([]byte(header)) + ",r=" + nonce
	signed := clientFirst + "," + serverFirst + "," + clientFinal
	proof, ok := strings.CutPrefix(answer, clientFinal+",p=")
	if !ok || !v.accepts(proof, signed) {
		return ErrPassword
	}
	return c.sendAuth(authSASLFinal, "v="+encode(sign(v.serverKey, signed)))
}

func (v *verifier) accepts(proof, signed string) bool {
	key, err := base64.StdEncoding.DecodeString(proof)
	if err != nil || len(key) != sha256.Size {
		return false
	}
	subtle.XORBytes(key, key, sign(v.storedKey, signed))
	stored := sha256.Sum256(key)
	return hmac.Equal(stored[:], v.storedKey)
}
