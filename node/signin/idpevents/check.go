package idpevents

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Check tests whether events from a provider's Shared Signals transmitter can be received, and returns any
// problems as messages for an administrator. secret is the value of the PollSecret. If it is empty, polling
// is not tested.
func Check(ctx context.Context, spec *resource.IdentityProvider, secret string) []string {
	client, _ := fetch.NewClient(cmp.Or(spec.OIDC.CA, spec.SAML.CA), 0) // the CA has already been validated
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
	// This poll neither requests nor acknowledges events, so the stream is unaffected (RFC 8936 §2.4.2).
	if _, err := s.poll(ctx, secret, pollRequest{AtOnce: true}); err != nil {
		return []string{"shared_signals: the leader cannot fetch events: " + err.Error()}
	}
	return nil
}

// checkDelivery returns a warning if the transmitter does not list the configured delivery method under its
// SSF 1.0 name or its older name.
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
