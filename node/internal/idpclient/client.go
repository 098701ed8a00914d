package idpclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// The paths on the sign-in host that administrators register at their providers.
const (
	PathCallback    = "/.iapmesh/callback"
	PathSAML        = "/.iapmesh/saml"
	PathSAMLSignOut = "/.iapmesh/saml/sign_out"
)

// Attempt is what a provider was asked in one sign-in.
type Attempt struct {
	Provider string
	Digest   string // of the provider's specification: a code goes back to nobody else
	Verifier string // PKCE
	Nonce    string
	Redirect string // the redirect URI, port and all
	Prompt   string
	Offline  bool // it is asked for a refresh token

	ACR []string // it is asked for one of these classes of authentication, the preferred one first
	MFA bool     // it is asked for several factors, if there is no ACR and a way to ask is known
}

// Client is the mesh as a client of identity providers.
type Client struct {
	providers   *providers
	secrets     secrets
	logger      *slog.Logger
	now         func() time.Time
	failures    failures
	clientFirst sync.Map // see checksClientFirst

	outageProbes  sync.Map // provider name to *outageProbe
	sentGroups    sync.Map // provider name to the Digest with which the provider last sent groups
	lastOversized sync.Map // provider name to the subject of the last oversized ID token
}

// New makes a Client.
func New(secrets secrets, logger *slog.Logger, now func() time.Time) *Client {
	return &Client{providers: newProviders(now), secrets: secrets, logger: logger, now: now,
		failures: failures{byProvider: map[string]*Failure{}}}
}

// Provider returns a provider, discovered. Unavailable: it does not answer, or not as a provider does.
func (c *Client) Provider(ctx context.Context, spec *resource.IdentityProvider) (*Provider, error) {
	return c.providers.get(ctx, spec)
}

// Patience is how much longer than usual a provider may take.
func (c *Client) Patience() time.Duration { return c.providers.patience }

// SetPatience is for tests, before the first use: a busy machine may stop for seconds in a handshake.
func (c *Client) SetPatience(d time.Duration) { c.providers.patience = d }

// AuthURL is where a browser asks an OAuth provider for a code.
func (p *Provider) AuthURL(a Attempt, state string) string {
	options := []oauth2.AuthCodeOption{oauth2.S256ChallengeOption(a.Verifier), oidc.Nonce(a.Nonce)}
	options = append(options, p.askClass(a)...)
	prompt := a.Prompt
	if prompt == PromptReauthenticate { // with max_age, the id token must have auth_time
		seconds := strconv.Itoa(int(p.maxAge / time.Second))
		prompt, options = PromptLogin, append(options, oauth2.SetAuthURLParam("max_age", seconds))
	}
	if !a.Offline {
		p = p.Online()
	} else if p.product == resource.Google { // it gives a refresh token only when the user consents
		prompt, options = strings.TrimSpace(prompt+" consent"), append(options, oauth2.AccessTypeOffline)
	}
	if prompt != "" {
		options = append(options, oauth2.SetAuthURLParam("prompt", prompt))
	}
	return p.oauth("", a.Redirect).AuthCodeURL(state, options...)
}

// expectedProvider returns the provider to which an attempt went, if the reply comes from that provider
// and its configuration has not changed.
func (c *Client) expectedProvider(
	ctx context.Context, view *state.View, a Attempt, query url.Values,
) (*Provider, error) {
	spec := view.Config.Providers[a.Provider]
	if spec == nil || SpecDigest(spec) != a.Digest {
		return nil, fault.New(fault.Invalid, "callback: the configuration of provider %s was changed during "+
			"the sign-in", a.Provider)
	}
	p, err := c.providers.get(ctx, spec)
	if err != nil {
		return nil, err
	}
	// With one redirect URI for all providers, one of them could pass off another's code as its own (RFC 9207).
	iss := query["iss"]
	if len(iss) > 1 || len(iss) == 0 && p.sendsIss || len(iss) == 1 && !p.callsItself(iss[0]) {
		return nil, fault.New(fault.Invalid, "callback: it does not come from provider %s", a.Provider)
	}
	return p, nil
}

// redeem changes a code into a verified identity. It retries briefly if the provider is rate limiting
// requests, and then returns an error that wraps a *RateLimitError. Beside an error, the Proof has at most
// the subject and the refresh token that the provider has issued.
func (c *Client) redeem(
	ctx context.Context, view *state.View, p *Provider, a Attempt, code string,
) (Proof, error) {
	if p.SharesRefreshToken() { // the new token must not be lost if the user closes the tab
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
		defer cancel()
	}

	watch := &overloadWatch{client: p.HTTP, now: c.now, retries: signInRetries}
	found, err := c.exchange(ctx, view, watch.attach(p), a, code)
	if err == nil {
		err = found.checkAddress(view)
		// A visitor can cause a withheldError, by asking for fewer scopes.
		if err != nil && !errors.As(err, new(withheldError)) {
			c.failed(ctx, view, p.Name, cause{stepUser, certain, err})
		}
	}

	if limited, _ := watch.overload(); err != nil && limited != nil {
		err = fault.New(fault.Unavailable, "provider %s: %w", p.Name, limited)
	}
	if err != nil {
		return Proof{Who: identity.Identity{Subject: found.Who.Subject}, RefreshToken: found.RefreshToken}, err
	}

	c.worked(p.Name, false)
	c.setGroupsCause(p, &found)
	return found, nil
}

func (c *Client) exchange(
	ctx context.Context, view *state.View, p *Provider, a Attempt, code string,
) (Proof, error) {
	var none Proof
	if p.SAML != nil {
		return c.readSAML(ctx, view, p, a, code)
	}
	if code == "" || len(code) > maxCode {
		return none, fault.New(fault.Unauthenticated, "provider %s: its code has %d bytes, which is too long",
			p.Name, len(code))
	}
	secret, err := c.secretOf(view, p)
	if err != nil {
		c.failed(ctx, view, p.Name, cause{stepToken, certain, err})
		return none, err
	}
	tokens, err := p.tokens(ctx, secret, grant{code, a.Redirect, a.Verifier})
	if err != nil {
		c.exchangeFailed(ctx, view, p, err)
		return none, p.codeError(a, err)
	}
	if p.github != "" {
		found, err := p.askGitHub(ctx, tokens.AccessToken)
		found.APIToken = cmp.Or(tokens.RefreshToken, tokens.AccessToken)
		return found, err
	}
	found, err := p.read(ctx, c.logger, &a, tokens, c.now())
	if oversized, ok := errors.AsType[*OversizedTokenError](err); ok {
		c.countOversized(ctx, view, p, oversized)
	}
	if unusable, ok := errors.AsType[unusableToken](err); ok {
		why := cause{stepUser, certain, fmt.Errorf("its ID tokens cannot be verified: %w", unusable)}
		if fault.Is(unusable, fault.Unavailable) {
			why.step = stepKeys
		}
		c.failed(ctx, view, p.Name, why)
	}
	return found, err
}

const maxCode = 8 << 10 // bytes
