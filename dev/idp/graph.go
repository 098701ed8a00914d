package idp

import (
	"encoding/json"
	"net/http"
	"strings"
)

const (
	memberObjectsPath = "/v1.0/me/getMemberObjects"
	scopeUserRead     = "User.Read"
	maxMemberObjects  = 11_000
)

// memberObjects emulates Microsoft Graph's getMemberObjects. It lists the groups of the access token's user,
// if the token's scopes allow it (https://learn.microsoft.com/graph/api/directoryobject-getmemberobjects).
func (p *Provider) memberObjects(w http.ResponseWriter, r *http.Request) {
	refuse := func(status int, code string) {
		writeJSON(w, status, map[string]any{"error": map[string]string{"code": code,
			"message": "The development provider refused the request."}})
	}

	bearer, ok := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
	opened, err := p.op.Crypto().Decrypt(bearer)
	id, subject, _ := strings.Cut(opened, ":")
	t, known := p.store.token(id, subject)
	user, userErr := p.store.user(subject)
	var question struct {
		SecurityEnabledOnly *bool `json:"securityEnabledOnly"`
	}

	switch {
	case !ok || err != nil || !known || userErr != nil:
		refuse(http.StatusUnauthorized, "InvalidAuthenticationToken")
	case !t.allows(scopeUserRead):
		refuse(http.StatusForbidden, "Authorization_RequestDenied")
	case json.NewDecoder(r.Body).Decode(&question) != nil || question.SecurityEnabledOnly == nil:
		refuse(http.StatusBadRequest, "Request_BadRequest")
	case len(user.Groups) > maxMemberObjects:
		refuse(http.StatusBadRequest, "Directory_ResultSizeLimitExceeded")
	default:
		writeJSON(w, http.StatusOK, map[string]any{
			"@odata.context": p.issuer + "/v1.0/$metadata#Collection(Edm.String)", "value": user.Groups,
		})
	}
}

func writeJSON(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // fails only if the client has disconnected
}
