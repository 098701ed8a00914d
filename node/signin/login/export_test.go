package login

import (
	"context"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
)

// Patient extends the timeout for requests to identity providers to five minutes, because a busy test
// machine may stall for seconds during a handshake.
func (l *Login) Patient() { l.client.SetPatience(5 * time.Minute) }

// ParseReturn validates a return address with web.ParseReturn and returns the URL to which a browser would
// be redirected.
func ParseReturn(host, address, port string) (string, error) {
	t, err := web.ParseReturn(host, address)
	if err != nil {
		return "", err
	}
	return t.URL(port), nil
}

// SplitHost exposes web.SplitHost to the external tests.
func SplitHost(s string) (host, port string, ok bool) { return web.SplitHost(s) }

// OpenAll tries to decrypt text as every kind of sealed value that a browser sends back, and reports
// whether any attempt succeeded.
func (l *Login) OpenAll(view *state.View, context, text string) (bool, error) {
	b, err := l.boxes(view)
	if err != nil {
		return false, err
	}
	for p := range b.of {
		if _, err := b.open(p, context, text); err == nil {
			return true, nil
		}
	}
	return false, nil
}

// SurvivesDeparture seals a value for each purpose with the view before, and reports which of them can be
// opened with the view after. amr holds the authentication methods that remain, under the view after, in an
// account cookie that recorded MFA.
func (l *Login) SurvivesDeparture(before, after *state.View) (opens map[string]bool, amr []string, err error) {
	old, err := l.boxes(before)
	if err != nil {
		return nil, nil, err
	}
	b, err := l.boxes(after)
	if err != nil {
		return nil, nil, err
	}

	opens = map[string]bool{}
	for p := range old.of {
		_, err := b.open(p, "", old.seal(p, "", []byte("text")))
		opens[string(p)] = err == nil
	}

	value, err := old.sealJSON(sealedAccount, "", account{AMR: []string{"mfa"}})
	v := &visit{Login: l, Request: &web.Request{
		HTTP: &http.Request{Header: http.Header{"Cookie": {accountCookie + "=" + value}}}}}
	return opens, v.account(b).AMR, err
}

// Unpack exposes unpack to the external tests.
func Unpack(packed []byte) (string, error) { return unpack(packed) }

// Pack exposes pack to the external tests.
func Pack(token string) ([]byte, error) { return pack(token) }

// Patient extends the timeout for requests to identity providers, like Login.Patient.
func (d *Direct) Patient() { d.client.SetPatience(5 * time.Minute) }

// Patient extends the timeout for requests to identity providers, like Login.Patient.
func (r *Refresher) Patient() { r.client.SetPatience(5 * time.Minute) }

// RetryProviders runs one round of the background retries of failing identity providers.
func (l *Login) RetryProviders(ctx context.Context) { l.client.Retry(ctx, l.cfg.Views.Load()) }
