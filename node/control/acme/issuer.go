package acme

import (
	"context"
	"encoding/base64"
	"fmt"
	"strings"

	"github.com/caddyserver/certmagic"
	"github.com/mholt/acmez/v3/acme"
	"go.uber.org/zap"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// issuer returns the ACME client for the CA. port is the port that occupyPort listens on.
func (m *Manager) issuer(config *certmagic.Config, settings resource.ACME, port int) *certmagic.ACMEIssuer {
	template := certmagic.ACMEIssuer{CA: settings.Directory(), Email: settings.Email, Agreed: true,
		ListenHost: "127.0.0.1", AltHTTPPort: port, AltTLSALPNPort: port, Logger: zap.NewNop()}
	if m.cfg.DNS.On() {
		template.DNS01Solver = records{m.cfg.DNS}
	}
	if settings.CA != "" {
		template.TrustedRoots, _ = pemtext.Pool([]byte(settings.CA)) // already checked by Validate
	}

	if external := settings.ExternalAccount; external.KeyID != "" {
		// Only a new account needs the key, so renewals do not depend on it.
		template.NewAccountFunc = func(
			_ context.Context, issuer *certmagic.ACMEIssuer, account acme.Account,
		) (_ acme.Account, err error) {
			issuer.ExternalAccount, err = m.binding(external)
			return account, err
		}
	}

	issuer := certmagic.NewACMEIssuer(config, template)
	// Clear TestCA. Otherwise certmagic retries against Let's Encrypt's staging CA, and gives up permanently if
	// only the staging CA works. Setting TestCA to CA would stop certmagic from declaring which certificate a
	// renewal replaces, and so lose the renewal's exemption from rate limits.
	issuer.TestCA = ""
	return issuer
}

// binding decrypts the HMAC key of an external account and returns the account binding. It accepts standard
// and URL-safe base64, with or without padding.
func (m *Manager) binding(external resource.ExternalAccount) (*acme.EAB, error) {
	name := external.HMACKey.Secret
	secret, err := m.cfg.Opener.Open(m.cfg.Views.Load().Keyring, keyring.GroupProxies, keyring.UserSecret(name))
	if fault.Is(err, fault.NotFound) {
		return nil, fault.New(fault.NotFound, "there is no secret %s: set it with \"%s\"", name,
			phrase.SetSecret(name))
	}
	if err != nil {
		return nil, fmt.Errorf("open secret %s: %w", name, err)
	}
	secret, _ = usertext.Secret(secret)
	key := strings.Join(strings.Fields(string(secret)), "")
	key = strings.NewReplacer("+", "-", "/", "_", "=", "").Replace(key)
	if decoded, err := base64.RawURLEncoding.DecodeString(key); err != nil || len(decoded) == 0 {
		return nil, fault.New(fault.Invalid, "secret %s is not base64url-encoded: set it to the HMAC key "+
			"exactly as the CA shows it", name)
	}
	return &acme.EAB{KeyID: external.KeyID, MACKey: key}, nil
}
