package idpevents

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Check asks a provider's transmitter of shared signals whether its events can arrive, and returns what
// stands in the way, as sentences for an administrator. Without secret, the PollSecret, no poll is tried.
func Check(ctx context.Context, spec *resource.IdentityProvider, secret string) []string {
	client, _ := fetch.NewClient(cmp.Or(spec.OIDC.CA, spec.SAML.CA), 0) // the CA is valid
	s := newSignals(spec, client, time.Now)
	if s == nil {
		return nil
	}
	defer client.CloseIdleConnections()
	if err := s.keys.Fetch(ctx); err != nil {
		return []string{"shared_signals.issuer: events cannot be verified, so they will not end sessions: " +
			err.Error()}
	}
	if w := s.checkDelivery(ctx); w != "" {
		return []string{w}
	}
	if s.EndpointURL == "" || secret == "" {
		return nil
	}
	// It asks for no event and acknowledges none, so the stream stays as it is (RFC 8936 §2.4.2).
	if _, err := s.poll(ctx, secret, pollRequest{AtOnce: true}); err != nil {
		return []string{"shared_signals: the leader cannot fetch events: " + err.Error()}
	}
	return nil
}

// checkDelivery compares the configured way of delivery with those that the transmitter lists, by their names
// in SSF 1.0 and before it.
func (s *signals) checkDelivery(ctx context.Context) (warning string) {
	var about struct {
		Methods []string `json:"delivery_methods_supported"`
	}
	if fetch.JSON(ctx, s.client, s.configuration, &about) != nil || len(about.Methods) == 0 {
		return ""
	}
	has := func(urn, older string) bool {
		return slices.Contains(about.Methods, urn) ||
			slices.Contains(about.Methods, "https://schemas.openid.net/secevent/risc/delivery-method/"+older)
	}
	switch {
	case s.EndpointURL != "" && !has("urn:ietf:rfc:8936", "poll"):
		return "shared_signals.endpoint_url: the provider does not offer polling: remove this field, and " +
			"configure the provider to push events"
	case s.EndpointURL == "" && !has("urn:ietf:rfc:8935", "push"):
		return "shared_signals.endpoint_url: the provider does not push events: set this field so that the " +
			"leader polls for them"
	}
	return ""
}
