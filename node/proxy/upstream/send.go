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

	send := func(protocols http.Protocols) (*http.Response, error) {
		once := newTransport(u.dialer, c.Answer, protocols)
		once.DisableKeepAlives = true
		return once.RoundTrip(r)
	}

	res, err := send(u.protocols)
	if requiresHTTP1(err) && u.protocols.HTTP1() && rewind(r) {
		u.protocols.SetHTTP2(false)
		return send(u.protocols)
	}
	return res, err
}
