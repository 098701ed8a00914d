package idpevents

import (
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// ReadReport returns the users and sessions that a token's claims refer to. It reads the claims both as a
// logout token and as a shared signal of the provider okta, whose issuer is https://idp.example.com. names
// are the identifiers that still have to be looked up.
func ReadReport(payload []byte, now time.Time) (who []signins.Who, names []string) {
	t, err := parseReport(payload, now)
	if err != nil {
		return nil, nil
	}

	p := &sender{Provider: &idpclient.Provider{Name: "okta", Issuer: "https://idp.example.com",
		OIDC: resource.OIDC{ClientID: "iapmesh"}},
		signals: &signals{issuers: []string{"https://idp.example.com"}}}

	named, _ := p.affectedSubjects(t)
	if logout, err := p.loggedOut(t, now); err == nil {
		named.add(logout)
	}
	return named.who, named.names
}

// ParseSCIM parses a SCIM filter and request body. It returns the user name in the body, and the user name
// that is recovered from the user's SCIM ID.
func ParseSCIM(filter, body string) (name, back string) {
	_, _ = parseSCIMFilter(filter)
	_, _ = parseSCIMPatch(strings.NewReader(body))
	u, _, err := parseSCIMUser(strings.NewReader(body))
	if err != nil || u.identify() != nil {
		return "", ""
	}
	again, err := scimUserOf(u.ID)
	if err != nil {
		return u.UserName, err.Error()
	}
	return u.UserName, again.UserName
}
