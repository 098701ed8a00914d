package idpclient

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	// maxGroupBytes limits the size of a session's groups, including JSON quotes and commas, so that the token
	// fits in four cookies.
	maxGroupBytes = 8 << 10
	maxGraphPages = 20
)

// askGraph fetches the groups that the ID token omits from Microsoft Graph.
func (f *Proof) askGraph(ctx context.Context, p *Provider, accessToken string) {
	ids, err := p.memberObjects(ctx, accessToken)
	if err == nil {
		ids, err = qualify(OwnerOf(p.Name, f.tenant), ids)
	}
	if err != nil {
		f.NoGroups = fmt.Errorf("ask Microsoft Graph: %w", fetch.WithoutAddress(err))
		return
	}
	f.Who.Groups, f.Who.GroupsUnknown, f.fromGraph, f.NoGroups = ids, false, true, nil
}

// memberObjects returns the IDs of all groups and roles that an access token's user is in, including
// transitively. The API returns at most 11,000 and fails beyond that
// (https://learn.microsoft.com/graph/api/directoryobject-getmemberobjects). The token is sent only to the
// configured host, because the URL in an ID token could point anywhere, and normally refers to a retired API.
func (p *Provider) memberObjects(ctx context.Context, accessToken string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, p.HTTP.Timeout)
	defer cancel()
	host := strings.TrimSuffix(p.OIDC.MicrosoftGraph, "/") + "/"
	method, address, question := http.MethodPost, host+
		"v1.0/me/getMemberObjects", `{"securityEnabledOnly":false}`

	ids := []string{}
	for range maxGraphPages {
		r, err := http.NewRequestWithContext(ctx, method, address, strings.NewReader(question))
		if err != nil {
			return nil, fault.New(fault.Unavailable, "the address of the next page cannot be decoded")
		}
		r.Header.Set("Authorization", "Bearer "+accessToken)
		r.Header.Set("Accept", "application/json")
		if question != "" {
			r.Header.Set("Content-Type", "application/json")
		}

		page, err := p.memberPage(r)
		if err != nil {
			return nil, err
		}
		if ids = append(ids, page.Value...); len(ids) > maxGroups {
			return nil, tooManyGroups(fault.New(fault.Unavailable, "more than %d groups", maxGroups))
		}

		if page.Next == "" {
			return ids, nil
		}
		if !strings.HasPrefix(page.Next, host) {
			return nil, fault.New(fault.Unavailable, "the next page is on another host")
		}
		method, address, question = http.MethodGet, page.Next, ""
	}
	return nil, tooManyGroups(fault.New(fault.Unavailable, "more than %d pages", maxGraphPages))
}

// memberPage is one page of a getMemberObjects response.
type memberPage struct {
	Value []string `json:"value"`
	Next  string   `json:"@odata.nextLink"`
}

func (p *Provider) memberPage(r *http.Request) (memberPage, error) {
	var page memberPage
	answer, err := p.HTTP.Do(r) // follows no redirects, and reads at most a megabyte
	if err != nil {
		return page, err
	}
	defer answer.Body.Close()

	if answer.StatusCode != http.StatusOK {
		var refused struct {
			Error struct {
				Code string `json:"code"`
			} `json:"error"`
		}
		_ = json.NewDecoder(answer.Body).Decode(&refused) // best effort; the status code is enough
		err := fault.New(fault.Unavailable, "it answers %d %s", answer.StatusCode, Plain(refused.Error.Code, 64))
		if refused.Error.Code == "Directory_ResultSizeLimitExceeded" {
			return page, tooManyGroups(err)
		}
		return page, withStatus(answer.StatusCode, err)
	}

	if err := json.NewDecoder(answer.Body).Decode(&page); err != nil || page.Value == nil {
		return page, fault.New(fault.Unavailable, "its answer has no list of groups")
	}
	return page, nil
}

// KeepGroups returns the identity to store in the session. It keeps all of the user's groups or, if there are
// too many, only the groups that policies name. A non-nil error explains why the groups are unknown.
func KeepGroups(
	ctx context.Context, view *state.View, logger *slog.Logger, found Proof,
) (identity.Identity, error) {
	who, why := found.Who, found.NoGroups
	set, provider := view.Config.Policy, found.Who.Provider()
	named := set.Groups(provider)
	if found.namesUnsplit(set) {
		who.Groups = slices.Sorted(slices.Values(append(slices.Clone(who.Groups), found.unsplit)))
	}
	if why == nil && (found.fromGraph || groupBytes(who.Groups) > maxGroupBytes) {
		who.GroupsAmong = set.GroupsDigest(provider)
		who.Groups = slices.DeleteFunc(slices.Clone(who.Groups), func(g string) bool { return !set.Names(g) })
		if groupBytes(who.Groups) > maxGroupBytes {
			why = tooManyGroups(fault.New(fault.Invalid, "the user is in %d groups that policies name: too many for "+
				"a session, which holds %d bytes of groups", len(who.Groups), maxGroupBytes))
		}
	}

	if why == nil {
		return found.withCheckedGroups(set, who), nil
	}

	who.Groups, who.GroupsAmong, who.GroupsUnknown = nil, "", true
	who.GroupsCause = cmp.Or(who.GroupsCause, groupsCause(why))
	if len(named) > 0 {
		logger.WarnContext(ctx,
			"cannot find out the groups of a user: rules that need groups deny their requests",
			"provider", provider, "subject", who.Subject, "error", why)
	}
	return who, why
}

// withCheckedGroups returns a copy of who that records which of the groups named by policies have been
// checked for the user.
func (f *Proof) withCheckedGroups(set *policy.Set, who identity.Identity) identity.Identity {
	format, filtered := f.groupFormat(), who.GroupsAmong != ""

	misnamed := false
	for _, group := range set.Groups(who.Provider()) {
		if format.Check(group) == nil {
			continue
		}
		misnamed = true
		if set.RestrictsGroup(group) {
			who.GroupsCause = identity.GroupsMisnamed
		}
	}

	if filtered || misnamed {
		who.GroupsAmong = set.GroupsAmong(who.Provider(), filtered, format.Tenant, format.ObjectID)
	}
	return who
}

func (f *Proof) groupFormat() identity.GroupFormat {
	return identity.GroupFormat{Tenant: f.tenant != "", ObjectID: f.fromGraph}
}

// namesUnsplit reports whether policies name a group whose name contains a comma and was split into several
// groups. Members of that group would otherwise bypass a deny rule.
func (f *Proof) namesUnsplit(set *policy.Set) bool {
	if f.unsplit == "" || f.NoGroups != nil {
		return false
	}
	_, whole := slices.BinarySearch(set.Groups(f.Who.Provider()), f.unsplit)
	return whole || slices.ContainsFunc(set.Parts(f.unsplit),
		func(part string) bool { return !slices.Contains(f.Who.Groups, part) })
}

// groupBytes returns the size of groups in a token, before base64 encoding.
func groupBytes(groups []string) int {
	n := 0
	for _, g := range groups {
		n += len(g) + len(`"",`)
	}
	return n
}
