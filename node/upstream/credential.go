package upstream

import (
	"errors"
	"net/http"
)

// authorizer returns what makes the Authorization header for an upstream; nil if it has no Credential.
func (p *Pool) authorizer(c Config) *func(*http.Request) (string, error) {
	if c.Credential == "" {
		return nil
	}
	return new(func(r *http.Request) (string, error) {
		if p.Authorize == nil {
			return "", errors.New("this node has no credentials for upstreams")
		}
		return p.Authorize(c, r)
	})
}

// withCredential returns the request with the upstream's own credential. That is only in a copy, because
// another upstream may get the request next. The error is a DialError.
func (u *Upstream) withCredential(r *http.Request) (*http.Request, error) {
	if u.authorize == nil {
		return r, nil
	}
	value, err := (*u.authorize)(r)
	if err != nil {
		return nil, &DialError{err}
	}
	if value == "" {
		return r, nil
	}
	r = r.WithContext(r.Context())
	r.Header = r.Header.Clone()
	r.Header.Set("Authorization", value)
	return r, nil
}
