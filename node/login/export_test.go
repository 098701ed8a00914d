package login

import (
	"context"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
)

// Patient lets identity providers take many times as long as usual: a busy machine may stop for seconds in
// the middle of a handshake.
func (l *Login) Patient() { l.client.SetPatience(5 * time.Minute) }

// ParseReturn is parseReturn, as the address that a browser would be sent to.
func ParseReturn(host, address, port string) (string, error) {
	t, err := web.ParseReturn(host, address)
	if err != nil {
		return "", err
	}
	return t.URL(port), nil
}

// SplitHost is splitHost.
func SplitHost(s string) (host, port string, ok bool) { return web.SplitHost(s) }

// OpenAll tries a text as everything that a browser brings back sealed, and reports whether it was any of it.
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

// SurvivesDeparture seals a text for each purpose with one view, and says which open with another. amr is what
// is left there of an account that names a second factor.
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

// Unpack is unpack.
func Unpack(packed []byte) (string, error) { return unpack(packed) }

// Pack is pack.
func Pack(token string) ([]byte, error) { return pack(token) }

// Patient is the same for a Direct.
func (d *Direct) Patient() { d.client.SetPatience(5 * time.Minute) }

// Patient is that of Login.
func (r *Refresher) Patient() { r.client.SetPatience(5 * time.Minute) }

// RetryProviders is one round of retryProviders.
func (l *Login) RetryProviders(ctx context.Context) { l.client.Retry(ctx, l.cfg.Views.Load()) }
