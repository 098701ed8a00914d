package userclient

import (
	"context"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// storedStatement holds the statement, a signed token with which the CLI proves its sign-in so that proxies
// can issue tokens without a leader. It is useless without the sign-in's key.
type storedStatement struct {
	Version   int    `json:"version"`
	Session   string `json:"session"`
	Statement string `json:"statement"`
}

type tokenResponse struct {
	login.HostToken
	offline.Extras
}

// newToken gets a token for a host, and keeps the statement up to date.
func (c Client) newToken(ctx context.Context, in signIn, host string) (login.HostToken, error) {
	resp, err := c.requestToken(ctx, in, host)
	if err != nil {
		return login.HostToken{}, err
	}

	_ = c.updateStatement(ctx, in, resp.Extras) // a full disk must not prevent a sign-out
	return resp.HostToken, nil
}

func (c Client) requestToken(ctx context.Context, in signIn, host string) (resp tokenResponse, err error) {
	key, err := c.renewalKey(in)
	if err != nil {
		return resp, err
	}

	name := strings.TrimSuffix(hostName(host), ".")
	secret := signins.RenewalSecret(key, name)
	form := url.Values{"session": {in.Session}, "secret": {secret}, offline.ParamStatement: {""}}

	var stored storedStatement
	if read(statementFile, &stored) == nil && stored.Session == in.Session {
		form.Set(offline.ParamStatement, stored.Statement)
		form.Set(offline.ParamSignature, offline.Sign(key, name, secret))
	}

	err = c.post(ctx, host, login.PathToken, form, nil, &resp)
	return resp, err
}

// updateStatement stores the statement from a token response, if there is one. If extras.AskSignInHost is
// set, it fetches the statement from the sign-in host.
func (c Client) updateStatement(ctx context.Context, in signIn, extras offline.Extras) error {
	if extras.AskSignInHost {
		resp, _ := c.briefly().requestToken(ctx, in, in.SignInHost) // retried with the next token request
		extras = resp.Extras
	}

	// A late response must not replace the statement of a newer sign-in.
	var current signIn
	stillSignedIn := read(signInFile, &current) == nil && current.Session == in.Session
	if extras.Statement == "" || !stillSignedIn {
		return nil
	}
	return write(statementFile, storedStatement{filesVersion, in.Session, extras.Statement})
}
