package idpevents

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// subjects holds the users and sessions that an event identifies.
type subjects struct {
	who []signins.Who
	// names holds identifiers that signins.Who has no field for. Each is matched against the subjects and email
	// addresses of signed-in users.
	names []string
}

func (s *subjects) add(who signins.Who) {
	if who != (signins.Who{}) && !slices.Contains(s.who, who) {
		s.who = append(s.who, who)
	}
}

// affectedSubjects returns the users and sessions that a token's events sign out, and the reason.
func (p *sender) affectedSubjects(t *report) (named subjects, reason string) {
	for _, event := range slices.Sorted(maps.Keys(t.events)) {
		about := t.events[event]
		// Adding a credential does not invalidate sessions that were started with another one.
		if signalled[event] == "" || about.Text("change_type") == "create" {
			continue
		}
		reason = cmp.Or(reason, signalled[event])
		subject := t.claims["sub_id"]
		if subject == nil {
			subject = about["subject"] // the location used before SSF 1.0
		}
		p.subject(&named, subject, strings.HasSuffix(event, "session-revoked"))
	}
	return named, reason
}

// subject decodes a subject (SSF 1.0 §3). If it identifies both a user and one of their devices or sessions,
// all of the user's sessions end, because the mesh may not know that device or session.
func (p *sender) subject(named *subjects, raw json.RawMessage, session bool) {
	id, _ := idpclient.ParseClaims(raw) // on error, the subject matches no one
	// Before SSF 1.0, a complex subject had no format.
	if format := id.Text("format"); format != "complex" && format != "" {
		p.aliases(named, raw, session)
		return
	}
	before := len(named.who)
	p.aliases(named, id["user"], false)
	if len(named.who) == before {
		p.aliases(named, id["session"], true)
	}
}

// aliases decodes a subject identifier, which may be a list of aliases (RFC 9493 §3.2.8).
func (p *sender) aliases(named *subjects, raw json.RawMessage, session bool) {
	all := []json.RawMessage{raw}
	if id, _ := idpclient.ParseClaims(raw); id.Text("format") == "aliases" {
		all = nil
		_ = json.Unmarshal(id["identifiers"], &all) // on error, the subject matches no one
	}
	for _, one := range all {
		if id, err := idpclient.ParseClaims(one); err == nil {
			p.identifier(named, id, session)
		}
	}
}

// identifier decodes the formats in RFC 9493 §3.2 other than aliases. If session is true, an opaque
// identifier is a session ID.
func (p *sender) identifier(named *subjects, id idpclient.Claims, session bool) {
	switch id.Text("format") {
	case "iss_sub":
		tenant, ours := p.Issued(id.Text("iss"))
		if sub := id.Text("sub"); sub != "" && (ours || jwks.IsIssuer(p.signals.issuers, id.Text("iss"))) {
			named.add(signins.Who{Subject: idpclient.OwnerOf(p.Name, tenant) + "/" + sub})
		}
	case "email":
		named.add(signins.Who{Email: id.Text("email")})
	case "opaque":
		if session {
			named.add(signins.Who{Session: id.Text("id")})
		} else if id.Text("id") != "" {
			named.add(signins.Who{Subject: p.Name + "/" + id.Text("id")})
		}
	case "account", "uri":
		named.names = append(named.names, id.Text("uri"))
		scheme, rest, _ := strings.Cut(id.Text("uri"), ":")
		if account, err := url.PathUnescape(rest); err == nil &&
			(strings.EqualFold(scheme, "acct") || strings.EqualFold(scheme, "mailto")) {
			named.names = append(named.names, account)
		}
	case "phone_number":
		named.names = append(named.names, id.Text("phone_number"))
	case "did":
		named.names = append(named.names, id.Text("url"))
	}
}
