package idpevents

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// This file implements the subset of SCIM 2.0 (RFC 7643, 7644) that identity providers use to report disabled
// or deleted accounts. The mesh has no user directory. A user's ID encodes their names at the provider, and a
// search finds only users who are signed in.

const (
	scimSchema   = "urn:ietf:params:scim:schemas:core:2.0:"
	scimMessage  = "urn:ietf:params:scim:api:messages:2.0:"
	minSCIMToken = 20  // characters; anyone who guesses the token can sign users out
	maxSCIMName  = 256 // bytes

	reasonDisabled = "the account was disabled or deleted at the identity provider"
)

var (
	errNoSCIMUser = fault.New(fault.NotFound, "there is no user with this id")
	errNoSCIM     = fault.New(fault.NotFound, "the mesh supports SCIM for users only: turn off group "+
		"provisioning at the identity provider")
)

// scimUser is the SCIM User resource. Attributes that are not listed here are ignored.
type scimUser struct {
	Schemas    []string        `json:"schemas"`
	ID         string          `json:"id"`
	UserName   string          `json:"userName"`
	ExternalID string          `json:"externalId,omitempty"`
	Emails     []scimEmail     `json:"emails,omitempty"`
	Active     json.RawMessage `json:"active,omitempty"` // raw because Entra ID sends the string "False"
	Meta       scimMeta        `json:"meta"`
}

type scimEmail struct {
	Value   string `json:"value"`
	Type    string `json:"type,omitempty"`
	Primary bool   `json:"primary,omitempty"`
}

type scimMeta struct {
	ResourceType string `json:"resourceType"`
}

// names returns the identifiers by which to look up the user's sessions.
func (u *scimUser) names() []string {
	names := []string{u.UserName, u.ExternalID}
	for _, e := range u.Emails {
		names = append(names, e.Value)
	}
	return names
}

// identify validates the user's names and sets u.ID to their encoding.
func (u *scimUser) identify() error {
	names := []string{u.UserName, u.ExternalID}
	if len(u.Emails) > 0 && !strings.EqualFold(u.Emails[0].Value, u.UserName) {
		names = append(names, u.Emails[0].Value)
	}
	for _, name := range names {
		if len(name) > maxSCIMName || strings.Contains(name, "\n") {
			return fault.New(fault.Invalid, "userName, externalId and emails: expected one line of at most "+
				"%d bytes each",
				maxSCIMName)
		}
	}
	if u.UserName == "" {
		return fault.New(fault.Invalid, "userName: is required")
	}
	u.ID = base64.RawURLEncoding.EncodeToString([]byte(strings.Join(names, "\n")))
	return nil
}

// scimUserOf decodes a user from a SCIM user ID.
func scimUserOf(id string) (*scimUser, error) {
	plain, err := base64.RawURLEncoding.DecodeString(id)
	names := strings.Split(string(plain), "\n")
	if err != nil || len(names) < 2 || len(names) > 3 {
		return nil, errNoSCIMUser
	}
	u := &scimUser{UserName: names[0], ExternalID: names[1]}
	if len(names) == 3 {
		u.Emails = []scimEmail{{Value: names[2], Type: "work", Primary: true}}
	}
	if u.identify() != nil || u.ID != id {
		return nil, errNoSCIMUser
	}
	return u, nil
}

// scim authenticates and serves a SCIM request.
func (rs *Reports) scim(w http.ResponseWriter, r *http.Request) {
	provider := r.PathValue("provider")
	status, body, err := http.StatusOK, any(nil), rs.authenticateSCIM(provider, r.Header.Get("Authorization"))
	if fault.Is(err, fault.Unauthenticated) {
		w.Header().Set("WWW-Authenticate", "Bearer")
		status = http.StatusUnauthorized
	}
	if err == nil {
		status, body, err = rs.answerSCIM(r, provider)
	}

	switch {
	case fault.Is(err, fault.NotFound):
		status = http.StatusNotFound
	case err != nil || r.Method != http.MethodGet:
		outcome := rs.outcome(r.Context(), provider, "scim", err)
		if err != nil && status != http.StatusUnauthorized {
			status = outcome
		}
	}

	if err != nil {
		body = map[string]any{"schemas": []string{scimMessage + "Error"}, "status": strconv.Itoa(status),
			"detail": err.Error()}
		if status == http.StatusTooManyRequests || status == http.StatusServiceUnavailable {
			w.Header().Set("Retry-After", RetryAfter)
		}
	}

	w.Header().Set("Content-Type", "application/scim+json")
	w.WriteHeader(status)
	if body != nil {
		_ = json.NewEncoder(w).Encode(body)
	}
}

// authenticateSCIM verifies the bearer token that an administrator configured at the provider.
func (rs *Reports) authenticateSCIM(provider, authorization string) error {
	view := rs.Views.Load()
	if view == nil {
		return fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	spec := view.Config.Providers[provider]
	if spec == nil || spec.SCIMToken.Secret == "" {
		return fault.New(fault.NotFound, "identity provider %s has no scim_token in the mesh's configuration",
			provider)
	}

	want, err := rs.Client.OpenSecret(view, spec.SCIMToken)
	if err != nil {
		return err
	}
	if len(want) < minSCIMToken {
		return fault.New(fault.Unavailable, "secret %s is too short for a token: expected at least %d characters",
			spec.SCIMToken.Secret, minSCIMToken)
	}

	scheme, got, _ := strings.Cut(authorization, " ")
	a, b := sha256.Sum256([]byte(strings.TrimSpace(got))), sha256.Sum256([]byte(want))
	if !strings.EqualFold(scheme, "Bearer") || subtle.ConstantTimeCompare(a[:], b[:]) != 1 {
		return errSender
	}
	return nil
}

func (rs *Reports) answerSCIM(r *http.Request, provider string) (status int, body any, err error) {
	kind, id := r.PathValue("kind"), r.PathValue("id")
	switch get := r.Method == http.MethodGet; {
	case get && id == "" && kind == "Users":
		found, err := rs.findSCIMUser(r.Context(), provider, r.URL.Query().Get("filter"))
		return http.StatusOK, scimList(found...), err
	case get && id == "" && kind == "Groups":
		return http.StatusOK, scimList(), nil
	case get && id == "" && scimDocuments[kind] != "":
		return http.StatusOK, json.RawMessage(scimDocuments[kind]), nil
	case kind != "Users":
		return 0, nil, errNoSCIM
	case id == "" && r.Method == http.MethodPost:
		u, active, err := parseSCIMUser(r.Body)
		if err == nil {
			err = u.identify()
		}
		return rs.showSCIMUser(r.Context(), http.StatusCreated, provider, u, active, err)
	}

	u, err := scimUserOf(id)
	if err != nil {
		return 0, nil, err
	}

	switch r.Method {
	case http.MethodGet:
		return rs.showSCIMUser(r.Context(), http.StatusOK, provider, u, true, nil)
	case http.MethodPut:
		now, active, err := parseSCIMUser(r.Body)
		// Also end the sessions under the names in the request, which may differ from the names in the ID.
		if err == nil && !active {
			err = rs.disable(r.Context(), provider, now)
		}
		return rs.showSCIMUser(r.Context(), http.StatusOK, provider, u, active, err)
	case http.MethodPatch:
		active, err := parseSCIMPatch(r.Body)
		return rs.showSCIMUser(r.Context(), http.StatusOK, provider, u, active, err)
	case http.MethodDelete:
		return http.StatusNoContent, nil, rs.disable(r.Context(), provider, u)
	}
	return 0, nil, errNoSCIM
}

// showSCIMUser returns the response for a user, or err if it is non-nil. If the user is inactive, it first
// ends their sessions.
func (rs *Reports) showSCIMUser(
	ctx context.Context, status int, provider string, u *scimUser, active bool, err error,
) (int, any, error) {
	if err == nil && !active {
		err = rs.disable(ctx, provider, u)
	}
	if err != nil {
		return 0, nil, err
	}
	u.Schemas, u.Meta.ResourceType = []string{scimSchema + "User"}, "User"
	u.Active = json.RawMessage(strconv.FormatBool(active))
	return status, u, nil
}

// disable ends the sessions of a user in every region. It is not an error if the user has none.
func (rs *Reports) disable(ctx context.Context, provider string, u *scimUser) error {
	subjects, err := rs.usersToEnd(ctx, provider, u.names())
	if err != nil {
		return err
	}
	for _, subject := range subjects {
		if err := rs.SignIns.EndSessions(ctx, provider, signins.Who{Subject: subject}, reasonDisabled); err != nil {
			return err
		}
	}
	return nil
}

var scimFilter = lazy.MustCompile(
	`(?is)^\s*(?:id|userName|externalId|emails(?:\[type eq "work"\])?(?:\.value)?)\s+eq\s+(".*")\s*$`)

// parseSCIMFilter returns the name that a filter searches for. RFC 7644 §3.4.2.2 defines more filters, but
// providers send only equality filters on a single name.
func parseSCIMFilter(filter string) (string, error) {
	var name string
	parts := scimFilter.FindStringSubmatch(filter)
	if parts == nil || json.Unmarshal([]byte(parts[1]), &name) != nil {
		return "", fault.New(fault.Invalid, "filter %.200q: expected userName eq \"NAME\"", filter)
	}
	return name, nil
}

// findSCIMUser searches the users who are signed in. It returns no results without a filter, because the
// token must not allow listing all users.
func (rs *Reports) findSCIMUser(ctx context.Context, provider, filter string) ([]any, error) {
	if filter == "" {
		return nil, nil
	}
	name, err := parseSCIMFilter(filter)
	if err != nil {
		return nil, err
	}

	subjects, err := rs.SignIns.Users(ctx, provider, name)
	if err != nil || len(subjects) == 0 {
		return nil, err
	}

	u := &scimUser{UserName: name}
	if len(subjects) == 1 {
		u.ExternalID = strings.TrimPrefix(subjects[0], provider+"/")
	}
	if err := u.identify(); err != nil {
		return nil, err
	}
	_, body, err := rs.showSCIMUser(ctx, 0, provider, u, true, nil)
	return []any{body}, err
}

func scimList(resources ...any) any {
	if resources == nil {
		resources = []any{}
	}
	return map[string]any{"schemas": []string{scimMessage + "ListResponse"}, "totalResults": len(resources),
		"startIndex": 1, "itemsPerPage": len(resources), "Resources": resources}
}

func parseSCIMUser(body io.Reader) (u *scimUser, active bool, err error) {
	u = &scimUser{}
	if err := json.NewDecoder(body).Decode(u); err != nil {
		return nil, false, fault.New(fault.Invalid, "the user is not valid JSON: %w", err)
	}
	active, err = parseActive(u.Active)
	return u, active, err
}

// parseActive parses the active attribute, which providers send as a boolean or a string. A missing value
// means active.
func parseActive(value json.RawMessage) (bool, error) {
	switch strings.ToLower(strings.Trim(string(value), `"`)) {
	case "true", "null", "":
		return true, nil
	case "false":
		return false, nil
	}
	return false, fault.New(fault.Invalid, "active %.40q: must be true or false", value)
}

// parseSCIMPatch reports whether a user is active after a PATCH (RFC 7644 §3.5.2). Other changes are ignored.
// Okta puts the attribute name in the value, and Entra ID puts it in the path.
func parseSCIMPatch(body io.Reader) (active bool, err error) {
	var patch struct {
		Operations []struct {
			Op    string          `json:"op"`
			Path  string          `json:"path"`
			Value json.RawMessage `json:"value"`
		}
	}
	if err := json.NewDecoder(body).Decode(&patch); err != nil || len(patch.Operations) == 0 {
		return false, fault.New(fault.Invalid, "Operations: a list of operations is required")
	}

	active = true
	for _, o := range patch.Operations {
		values := map[string]json.RawMessage{o.Path: o.Value}
		if o.Path == "" {
			if err := json.Unmarshal(o.Value, &values); err != nil {
				return false, fault.New(fault.Invalid, "value: without a path, it must be an object")
			}
		}

		for name, value := range values {
			if !strings.EqualFold(strings.TrimPrefix(name, scimSchema+"User:"), "active") {
				continue
			}
			if strings.EqualFold(o.Op, "remove") {
				value = json.RawMessage("false")
			}
			if active, err = parseActive(value); err != nil {
				return false, err
			}
		}
	}
	return active, nil
}
