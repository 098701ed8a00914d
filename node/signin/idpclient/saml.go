package idpclient

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

// refetchEach is the minimum interval between metadata fetches triggered by an unknown signing key.
const refetchEach = time.Minute

const maxRedirects = 5

// discoverSAML reads a provider's metadata. Its errors are Unavailable.
func discoverSAML(
	ctx context.Context, p *resource.IdentityProvider, digest string, client *http.Client,
) (*Provider, error) {
	body := []byte(p.SAML.Metadata)
	if at := p.SAML.MetadataURL; at != "" {
		var err error
		if body, err = fetch.Get(ctx, followingRedirects(client), at); err != nil {
			return nil, fmt.Errorf("%w: check saml.metadata_url", err)
		}
	}
	found, err := saml.ParseMetadata(body, p.SAML.EntityID)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "metadata: %w", err)
	}
	return &Provider{Name: p.Name, Digest: digest, HTTP: client, SAML: found, Attributes: p.SAML,
		prompts: []string{PromptLogin}}, nil
}

// followingRedirects returns a client that follows redirects within the same host, which authentik's metadata
// URL needs. The metadata determines which signing keys are trusted, so it must not come from another host.
func followingRedirects(client *http.Client) *http.Client {
	following := *client
	following.CheckRedirect = func(r *http.Request, via []*http.Request) error {
		from, to := via[0].URL, r.URL
		switch {
		case to.Scheme != "https" || to.User != nil || !strings.EqualFold(to.Hostname(), from.Hostname()) ||
			cmp.Or(to.Port(), "443") != cmp.Or(from.Port(), "443"):
			// Omit the query from the error, because it may contain a secret.
			return fault.New(fault.Unavailable, "it redirects to %.200q, and only redirects to https on the same "+
				"host are followed", to.Scheme+"://"+to.Host+to.EscapedPath())
		case len(via) > maxRedirects:
			return fault.New(fault.Unavailable, "it redirects more than %d times", maxRedirects)
		}
		return nil
	}
	return &following
}

// SAMLMesh returns the mesh's SAML service provider configuration. Its entity ID has no port, because users
// may connect on several ports.
func (c *Client) SAMLMesh(view *state.View, port string) (saml.Mesh, error) {
	host := "https://" + view.Config.Settings.SignInHost
	m := saml.Mesh{EntityID: host + PathSAML, Callback: host + port + PathCallback,
		SignOut: host + port + PathSAMLSignOut, Now: c.now()}

	for _, name := range []string{keyring.SecretSAML, keyring.SecretSAMLNext} {
		if view.Keyring.Secrets[keyring.GroupProxies+"/"+name] == nil {
			continue
		}
		text, err := c.secrets.Open(view.Keyring, keyring.GroupProxies, name)
		if err != nil {
			return m, fault.New(fault.Unavailable, "secret %s: %w", name, err)
		}
		key, err := saml.ParseKey(text)
		if err != nil {
			return m, fault.New(fault.Unavailable, "secret %s: %w", name, err)
		}
		if len(m.Keys) == 0 || !m.Keys[0].Same(key) {
			m.Keys = append(m.Keys, key)
		}
	}

	if len(m.Keys) == 0 {
		return m, fault.New(fault.Unavailable, "the mesh has no SAML key yet: the leader makes one once an "+
			"identity provider with saml is applied")
	}
	return m, nil
}

// SAMLRequestID returns the ID of the attempt's AuthnRequest.
func (a Attempt) SAMLRequestID() string { return "_" + a.Nonce }

// SAMLRequest returns the authentication request to send to a SAML provider for an attempt.
func (p *Provider) SAMLRequest(view *state.View, a Attempt, relayState string) saml.Request {
	return saml.Request{ID: a.SAMLRequestID(), State: relayState, Force: a.Prompt != "",
		Classes:      strings.Join(p.wantedClasses(a), " "),
		NameIDFormat: view.WithNameIDFormat(p.Name, p.Attributes).NameIDFormatURI()}
}

// readSAML verifies a SAML provider's response, and returns the information about the user in it.
func (c *Client) readSAML(
	ctx context.Context, view *state.View, p *Provider, a Attempt, answer string,
) (Proof, error) {
	m, err := c.SAMLMesh(view, "")
	if err != nil {
		return Proof{}, err
	}
	m.Callback = a.Redirect

	assertion, err := m.Read(p.SAML, answer, a.SAMLRequestID())
	if saml.WrongKey(err) { // the provider may have rotated its key
		fresh, fetchErr := c.providers.getFresh(ctx, view.Config.Providers[a.Provider], refetchEach)
		if fetchErr == nil && fresh.SAML != p.SAML {
			assertion, err = m.Read(fresh.SAML, answer, a.SAMLRequestID())
		}
	}
	if err != nil {
		return Proof{}, fmt.Errorf("provider %s: %w", p.Name, err)
	}

	payload, err := assertion.Claims(&p.Attributes)
	if err != nil {
		return Proof{}, fmt.Errorf("provider %s: %w", p.Name, err)
	}
	claims, err := ParseClaims(payload)
	if err != nil {
		return Proof{}, err
	}

	found := Proof{AuthTime: claims.Time("auth_time")}
	spec := &resource.OIDC{GroupsSeparator: p.Attributes.GroupsSeparator}
	if found.Who, found.NoGroups, err = claims.identityOf(p.Name, "", spec); err != nil {
		return Proof{}, err
	}
	found.Who.Claims, found.Who.ACR = p.claimsOf(assertion.Only), p.classesOf(claims, a.ACR)
	p.InferMFA(&found.Who)
	if found.NoGroups != nil {
		_, groupsErr := assertion.Groups(&p.Attributes)
		found.NoGroups = cmp.Or(groupsErr, found.NoGroups)
	}

	session, err := json.Marshal(assertion.Session)
	if err != nil {
		return Proof{}, fault.New(fault.Internal, "provider %s: %w", p.Name, err)
	}
	found.IDToken, found.Session = string(session), assertion.Session.Digest()
	return found, nil
}
