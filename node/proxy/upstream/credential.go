package upstream

import (
	"errors"
	"net/http"
)

// authorizer returns a function that produces an upstream's Authorization header, or nil if c has no
// Credential.
func (p *Pool) authorizer(c Config) func(*http.Request) (string, error) {
	if c.Credential == "" {
		return nil
	}
	return func(r *http.Request) (string, error) {
		if p.Authorize == nil {
			return "", errors.New("this node has no credentials for upstreams")
		}
		return p.Authorize(c, r)
	}
}

// withCredential returns r with the upstream's credential added. It modifies only a copy, because the request
// may fail over to another upstream. Any error is a DialError.
func (u *Upstream) withCredential(r *http.Request) (*http.Request, error) {
	if u.authorize == nil {
		return r, nil
	}
	value, err := u.authorize(r)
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
