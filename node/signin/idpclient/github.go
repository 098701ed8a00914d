package idpclient

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

const (
	maxGitHubPages     = 20  // each page has up to 100 addresses, organizations or teams
	maxGitHubAncestors = 200 // teams that a user belongs to only through a child team
)

// newGitHub returns the Provider for GitHub or a GitHub Enterprise Server. GitHub has no discovery document
// or ID tokens, so the endpoints come from its documentation
// (https://docs.github.com/apps/oauth-apps/building-oauth-apps/authorizing-oauth-apps).
func newGitHub(p *resource.IdentityProvider, digest string, client *http.Client) *Provider {
	host := strings.TrimSuffix(p.OIDC.Issuer, "/")
	out := &Provider{Name: p.Name, Digest: digest, OIDC: p.OIDC, HTTP: client, special: p.Special(),
		Issuer: host + "/login/oauth", github: host + "/api/v3",
		endpoint: oauth2.Endpoint{AuthURL: host + "/login/oauth/authorize",
			TokenURL: host + "/login/oauth/access_token"}, secretInBody: &atomic.Bool{}}
	out.secretInBody.Store(true)
	// GitHub Enterprise Cloud with data residency is at SUBDOMAIN.ghe.com.
	name := strings.TrimPrefix(host, "https://")
	if name == "github.com" || strings.HasSuffix(name, ".ghe.com") {
		out.github = "https://api." + name
	}
	return out
}

// askGitHub fetches the identity of an access token's user from GitHub's API. The user's groups are their
// organizations, and their teams in the form ORGANIZATION/TEAM.
func (p *Provider) askGitHub(ctx context.Context, accessToken string) (Proof, error) {
	api := gitHubAPI{Provider: p, accessToken: accessToken}
	var user struct {
		ID    int64  `json:"id"` // stable, unlike the login, which can pass to another user
		Login string `json:"login"`
		Name  string `json:"name"`
	}

	if _, err := api.get(ctx, p.github+"/user", &user); err != nil {
		return Proof{}, fmt.Errorf("provider %s: ask GitHub for the user: %w", p.Name, err)
	}
	if user.ID <= 0 {
		return Proof{}, fault.New(fault.Unauthenticated, "provider %s: GitHub names no user", p.Name)
	}

	claims := map[string]any{"sub": strconv.FormatInt(user.ID, 10), "name": user.Name,
		"preferred_username": user.Login}
	primary, emailErr := api.primaryEmail(ctx)
	if primary.Email != "" {
		claims["email"], claims["email_verified"] = primary.Email, primary.Verified
	}
	groups, groupsErr := api.groups(ctx)
	if groupsErr == nil {
		claims[defaultGroupsClaim] = groups
	}

	payload, err := json.Marshal(claims)
	if err != nil {
		return Proof{}, fault.New(fault.Internal, "provider %s: %w", p.Name, err)
	}
	c, err := ParseClaims(payload)
	if err != nil {
		return Proof{}, err
	}

	found := Proof{interrupted: emailErr != nil || groupsErr != nil, noAddress: emailErr}
	found.Who, found.NoGroups, err = c.identityOf(p.Name, "", &resource.OIDC{})
	if groupsErr != nil {
		found.NoGroups = fmt.Errorf("ask GitHub for organizations and teams: %w", groupsErr)
	}
	return found, err
}

// gitHubAPI makes the GitHub API calls for one sign-in.
type gitHubAPI struct {
	*Provider
	accessToken string
	noPartial   bool // treat partial results as an error
}

// gitHubEmail is one of a user's email addresses.
type gitHubEmail struct {
	Email    string `json:"email"`
	Primary  bool   `json:"primary"`
	Verified bool   `json:"verified"`
}

// primaryEmail returns the user's primary email address, or the zero value if they have none.
func (a gitHubAPI) primaryEmail(ctx context.Context) (gitHubEmail, error) {
	all, err := gitHubList[gitHubEmail](ctx, a, "/user/emails")
	if i := slices.IndexFunc(all, func(e gitHubEmail) bool { return e.Primary }); i >= 0 {
		return all[i], nil
	}
	return gitHubEmail{}, err
}

// gitHubGroup is an organization or a team.
type gitHubGroup struct {
	Login        string `json:"login"` // set for an organization
	Slug         string `json:"slug"`  // set for a team
	Organization struct {
		Login string `json:"login"`
	} `json:"organization"`
	Parent *struct {
		Slug string `json:"slug"`
	} `json:"parent"` // nil for a team at the top
}

// groups returns the user's organizations and teams, including the ancestors of their teams.
func (a gitHubAPI) groups(ctx context.Context) ([]string, error) {
	groups := []string{}
	var teams []gitHubGroup
	a.noPartial = true
	for _, list := range []string{"/user/orgs", "/user/teams"} {
		found, err := gitHubList[gitHubGroup](ctx, a, list)
		if err != nil {
			return nil, err
		}
		for _, g := range found {
			if g.Login == "" && (g.Slug == "" || g.Organization.Login == "") {
				return nil, fault.New(fault.Unavailable, "%s: an entry has no name", list)
			}
			if g.Slug != "" {
				g.Login = g.Organization.Login + "/" + g.Slug
				teams = append(teams, g)
			}
			groups = append(groups, g.Login)
		}
	}

	ancestors, err := a.ancestors(ctx, teams)
	if err != nil {
		return nil, err
	}
	return append(groups, ancestors...), nil
}

// ancestors returns the other teams above the given teams, as ORGANIZATION/TEAM. GitHub counts the members of
// a child team as members of these teams (https://docs.github.com/rest/teams/members), but /user/teams has
// only each team's immediate parent. Each ancestor costs one request.
func (a gitHubAPI) ancestors(ctx context.Context, teams []gitHubGroup) ([]string, error) {
	known := map[string]bool{}
	for _, team := range teams {
		known[team.Organization.Login+"/"+team.Slug] = true
	}

	var found []string
	for _, team := range teams {
		org := team.Organization.Login
		for parent := team.Parent; parent != nil && !known[org+"/"+parent.Slug]; {
			switch {
			case parent.Slug == "":
				return nil, fault.New(fault.Unavailable, "a team above %s/%s has no name", org, team.Slug)
			case len(found) == maxGitHubAncestors:
				return nil, tooManyGroups(fault.New(fault.Unavailable, "more than %d parent teams", len(found)))
			}
			known[org+"/"+parent.Slug] = true
			found = append(found, org+"/"+parent.Slug)

			var above gitHubGroup
			path := "/orgs/" + url.PathEscape(org) + "/teams/" + url.PathEscape(parent.Slug)
			if _, err := a.get(ctx, a.github+path, &above); err != nil {
				return nil, err
			}
			if above.Slug == "" {
				return nil, fault.New(fault.Unavailable, "%s: the answer is no team", path)
			}
			parent = above.Parent
		}
	}
	return found, nil
}

// gitHubList fetches all pages of a list. It never returns a partial list.
func gitHubList[T any](ctx context.Context, a gitHubAPI, path string) (all []T, err error) {
	next := a.github + path + "?per_page=100"
	for range maxGitHubPages {
		var page []T
		if next, err = a.get(ctx, next, &page); err != nil {
			return nil, err
		}
		if page == nil {
			return nil, fault.New(fault.Unavailable, "%s: the answer is no list", path)
		}
		all = append(all, page...)
		if next == "" {
			return all, nil
		}
	}
	return nil, tooManyGroups(fault.New(fault.Unavailable, "%s: more than %d pages", path, maxGitHubPages))
}

var nextPage = lazy.MustCompile(`<([^<>]+)>; *rel="next"`) // RFC 8288

// get fetches a URL, decodes the JSON response, and returns the URL of the next page, if any.
func (a gitHubAPI) get(ctx context.Context, address string, into any) (next string, err error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, address, http.NoBody)
	if err != nil {
		return "", fault.New(fault.Unavailable, "address of the next page: not understood")
	}

	r.Header.Set("Authorization", "Bearer "+a.accessToken)
	r.Header.Set("Accept", "application/vnd.github+json")
	r.Header.Set("User-Agent", "iapmesh") // GitHub refuses requests without one
	answer, err := a.HTTP.Do(r)           // follows no redirects, and reads at most a megabyte
	if err != nil {
		return "", fmt.Errorf("%w: %w", signins.ErrNoAnswer, fetch.WithoutAddress(err))
	}
	defer answer.Body.Close()

	if answer.StatusCode != http.StatusOK {
		return "", gitHubError(answer)
	}
	// https://docs.github.com/rest/authentication/authenticating-to-the-rest-api
	if a.noPartial && strings.HasPrefix(answer.Header.Get("X-Github-Sso"), "partial-results") {
		return "", fault.New(fault.Unauthenticated, "%s leaves out organizations that need SAML single "+
			"sign-on: the user must sign in to them at GitHub first", r.URL.Path)
	}

	if err := json.NewDecoder(answer.Body).Decode(into); err != nil {
		return "", fault.New(fault.Unavailable, "%s: answer not understood", r.URL.Path)
	}

	if m := nextPage.FindStringSubmatch(answer.Header.Get("Link")); m != nil {
		to, err := url.Parse(m[1])
		if err != nil || to.Scheme != "https" || to.Host != r.URL.Host {
			return "", fault.New(fault.Unavailable, "%s: the next page is on another host", r.URL.Path)
		}
		return m[1], nil
	}
	return "", nil
}

// gitHubError converts an error response, distinguishing an expired or revoked token or a suspended account
// from other failures. Status 403 alone is not enough, because GitHub also uses it for rate limiting.
func gitHubError(answer *http.Response) error {
	var body struct {
		Message string `json:"message"`
	}
	_ = json.NewDecoder(answer.Body).Decode(&body) // an HTML error page has no message
	path, status := answer.Request.URL.Path, answer.StatusCode
	if status == http.StatusUnauthorized ||
		status == http.StatusForbidden && strings.Contains(body.Message, "suspended") {
		return fault.New(fault.Unauthenticated, "%w: %s answers %d", errTokenRefused, path, status)
	}
	err := fault.New(fault.Unavailable, "%s answers %d", path, status)
	// These responses mean that the token lacks a scope, or that the GitHub App lacks a permission.
	if status == http.StatusNotFound ||
		status == http.StatusForbidden && strings.Contains(body.Message, "not accessible") {
		return withheldError{err}
	}
	return err
}

// isGitHubRefreshToken reports whether token is a GitHub App's refresh token rather than an access token.
func isGitHubRefreshToken(token string) bool { return strings.HasPrefix(token, "ghr_") }

// gitHubRevocation builds the request that deletes an access token
// (https://docs.github.com/rest/apps/oauth-applications#delete-an-app-token).
func (p *Provider) gitHubRevocation(ctx context.Context, secret, token string) (*http.Request, error) {
	body, err := json.Marshal(map[string]string{"access_token": token})
	if err != nil {
		return nil, err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodDelete,
		p.github+"/applications/"+url.PathEscape(p.OIDC.ClientID)+"/token", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("User-Agent", "iapmesh")
	r.SetBasicAuth(p.OIDC.ClientID, secret)
	return r, nil
}
