package login

import (
	"crypto/ed25519"

	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// A statement is a signed token that the CLI keeps as evidence of its sign-in. The CLI gets the first
// statement when it signs in, and a newer statement with each token that the leader has confirmed.

// maxShownStatement limits the size of a statement in a displayed code, so that the pasted code fits in the 4
// KiB that a terminal reads as one line.
const maxShownStatement = 3500

func (v *visit) mintStatement(s *session.Session, key ed25519.PublicKey) (string, error) {
	g := grantOf(s)
	g.Binding = g.Binding.ForKey(key)
	statement, _, err := v.mint(v.View, g)
	return statement, err
}

// sealStatement returns the statement for the sign-in host's session, encrypted like the code that it
// accompanies. It is empty if the session is not bound to the key, or could not be renewed without a leader.
func (v *visit) sealStatement(b *boxes, context string, s *session.Session, key string) (string, error) {
	if !s.Binding.Matches(key) || !v.mayRenewOffline(v.View, v.Host, evidence{session: s, proven: true}) {
		return "", nil
	}

	statement, err := v.mintStatement(s, offline.ProofKey(key))
	if err != nil {
		return "", err
	}
	packed, err := pack(statement)
	if err != nil {
		return "", err
	}
	return b.seal(sealedCode, statementContext(context), packed), nil
}

// openStatement decrypts the result of sealStatement, if the request has one.
func (v *visit) openStatement(b *boxes, context string) (offline.Extras, error) {
	sealed := v.Form(offline.ParamStatement)
	if sealed == "" {
		return offline.Extras{AskSignInHost: v.HTTP.PostForm.Has(offline.ParamStatement)}, nil
	}

	packed, err := b.open(sealedCode, statementContext(context), sealed)
	if err != nil {
		return offline.Extras{}, err
	}
	statement, err := unpack(packed)
	return offline.Extras{Statement: statement}, err
}

func statementContext(codeContext string) string { return "statement:" + codeContext }

// nextStatement returns the statement to send with a CLI's new token. key is empty unless the leader has
// confirmed the sign-in.
func (v *visit) nextStatement(s *session.Session, key ed25519.PublicKey) offline.Extras {
	if len(key) == 0 || !v.HTTP.PostForm.Has(offline.ParamStatement) {
		return offline.Extras{}
	}
	if own := v.View.Keyring.Nodes[v.cfg.Node]; v.Host != v.Settings.SignInHost && own.RouteSelector != "" {
		return offline.Extras{AskSignInHost: true}
	}

	statement, _ := v.mintStatement(s, key) // after an error, the CLI keeps its previous statement
	return offline.Extras{Statement: statement}
}
