package upstream

import "net/http"

// Send sends one request to an application over a new connection, which is closed after the response. It does
// not affect any state shared with other requests. It sets the scheme and host of r.URL.
func (p *Pool) Send(c Config, r *http.Request) (*http.Response, error) {
	u, err := p.newUpstream(c)
	if err != nil {
		return nil, err
	}
	r.URL.Scheme, r.URL.Host = u.URL.Scheme, u.URL.Host
	if r, err = u.withCredential(r); err != nil {
		return nil, err
	}

	once := newTransport(u.dialer, c.Answer, u.protocols)
	once.DisableKeepAlives = true
	return once.RoundTrip(r)
}
