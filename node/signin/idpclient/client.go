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

// Attempt holds the parameters sent to a provider for one sign-in.
type Attempt struct {
	Provider string
	// Digest identifies the provider's configuration, so that a code is never sent to a different provider.
	Digest   string
	Verifier string // PKCE code verifier
	Nonce    string
	Redirect string // the redirect URI, including the port
	Prompt   string
	Offline  bool // request a refresh token
	// LoginHint names the account that the user is expected to continue with. It is not binding.
	LoginHint string

	ACR []string // acceptable authentication classes, most preferred first
	MFA bool     // request MFA, if ACR is empty and there is a known way to do so
}

// Client signs users in with identity providers, refreshes their sign-ins and tracks providers' failures.
type Client struct {
	providers   *providers
	secrets     secrets
	logger      *slog.Logger
	now         func() time.Time
	failures    failures
	clientFirst sync.Map // see checksClientFirst

	outageProbes sync.Map // provider name to *outageProbe
	// sentGroups maps a provider's name to its configuration Digest at the time it last sent groups.
	sentGroups    sync.Map
	lastOversized sync.Map // provider name to the subject of the last oversized ID token
}

// New returns a new Client.
func New(secrets secrets, logger *slog.Logger, now func() time.Time) *Client {
	return &Client{providers: newProviders(now), secrets: secrets, logger: logger, now: now,
		failures: failures{byProvider: map[string]*Failure{}}}
}

// Provider returns the provider for spec, running discovery if necessary. It returns Unavailable if the
// provider does not respond or its response is invalid.
func (c *Client) Provider(ctx context.Context, spec *resource.IdentityProvider) (*Provider, error) {
	return c.providers.get(ctx, spec)
}

// Patience returns the extra time that is added to the timeouts of provider requests.
func (c *Client) Patience() time.Duration { return c.providers.extraTimeout }

// SetPatience extends the timeouts of provider requests by d. It is for tests, where a busy machine may stall
// for seconds during a handshake, and must be called before the client is used.
func (c *Client) SetPatience(d time.Duration) { c.providers.extraTimeout = d }

// AuthURL returns the URL of the OAuth authorization request for an attempt.
func (p *Provider) AuthURL(a Attempt, state string) string {
	options := []oauth2.AuthCodeOption{oauth2.S256ChallengeOption(a.Verifier), oidc.Nonce(a.Nonce)}
	options = append(options, p.askClass(a)...)
	prompt := a.Prompt
	if prompt == PromptReauthenticate { // max_age obliges the provider to send auth_time
		seconds := strconv.Itoa(int(p.maxAge / time.Second))
		prompt, options = PromptLogin, append(options, oauth2.SetAuthURLParam("max_age", seconds))
	}
	if !a.Offline {
		p = p.Online()
	} else if p.product == resource.Google { // Google issues refresh tokens only with consent
		prompt, options = strings.TrimSpace(prompt+" consent"), append(options, oauth2.AccessTypeOffline)
	}
	if prompt != "" {
		options = append(options, oauth2.SetAuthURLParam("prompt", prompt))
	}
	if a.LoginHint != "" {
		options = append(options, oauth2.SetAuthURLParam("login_hint", a.LoginHint))
	}
	return p.oauth("", a.Redirect).AuthCodeURL(state, options...)
}

// expectedProvider returns the provider to which an attempt was sent. It fails if the reply comes from
// another provider or the provider's configuration has changed.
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
	// All providers share one redirect URI, so check the issuer to prevent mix-up attacks (RFC 9207).
	iss := query["iss"]
	if len(iss) > 1 || len(iss) == 0 && p.sendsIss || len(iss) == 1 && !p.isOwnIssuer(iss[0]) {
		return nil, fault.New(fault.Invalid, "callback: it does not come from provider %s", a.Provider)
	}
	return p, nil
}

// redeem exchanges a code for a verified identity. If the provider is rate limiting requests, it retries
// briefly and then returns an error that wraps a *RateLimitError. On error, the Proof holds at most the
// subject and the refresh token that the provider issued.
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
		// Do not count a withheldError as a failure, because any visitor can cause it by requesting fewer scopes.
		if err != nil && !errors.As(err, new(withheldError)) {
			c.failed(ctx, view, p.Name, cause{stepUser, certain, err})
		}
	}

	if limited, _ := watch.overload(); err != nil && limited != nil {
		err = fault.New(fault.Unavailable, "provider %s: %w (%s)", p.Name, limited, err.Error())
	}
	if err != nil {
		return Proof{Who: identity.Identity{Subject: found.Who.Subject}, RefreshToken: found.RefreshToken}, err
	}

	c.clearFailures(p.Name, false)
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
