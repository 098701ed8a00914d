package idpevents

import (
	"cmp"
	"sync"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
)

// sender is an identity provider that sends reports.
type sender struct {
	*idpclient.Provider
	signals *signals // nil if the provider does not transmit shared signals
}

// senders caches the sender for each provider until discovery runs again for that provider.
type senders struct {
	mu sync.Mutex
	of map[string]*sender // keyed by provider name; guarded by mu
}

func (rs *Reports) sender(spec *resource.IdentityProvider, p *idpclient.Provider) *sender {
	rs.senders.mu.Lock()
	defer rs.senders.mu.Unlock()
	if s := rs.senders.of[p.Name]; s != nil && s.Provider == p {
		return s
	}
	s := &sender{Provider: p, signals: newSignals(spec, p.HTTP, rs.Now)}
	if s.signals != nil { // the CA has already been validated
		s.signals.client, _ = fetch.NewClient(cmp.Or(spec.OIDC.CA, spec.SAML.CA), rs.Client.Patience()+pollFor)
	}
	if rs.senders.of == nil {
		rs.senders.of = map[string]*sender{}
	}
	rs.senders.of[p.Name] = s
	return s
}
