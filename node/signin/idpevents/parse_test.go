package idpevents_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/idpevents"
)

// A provider's signed tokens are parsed as untrusted input. Any subject that they name must belong to that
// provider.
func FuzzReport(f *testing.F) {
	for _, seed := range []string{
		`{"iss":"https://idp.example.com","aud":"mesh","jti":"1","iat":1,"sub_id":{"format":"email","email":"a@b"},` +
			`"events":{"https://schemas.openid.net/secevent/caep/event-type/session-revoked":{}}}`,
		`{"iss":"https://idp.example.com","aud":["mesh"],"jti":"1","iat":1,"sub_id":{"format":"complex","user":` +
			`{"format":"iss_sub","iss":"https://idp.example.com","sub":"ana"},"session":{"format":"opaque","id":"s"}},` +
			`"events":{"https://schemas.openid.net/secevent/risc/event-type/account-disabled":{"subject":null}}}`,
		`{"iss":"https://idp.example.com","aud":"iapmesh","jti":"1","iat":1,"exp":9e9,"sub":"ana","sid":"s",` +
			`"events":{"http://schemas.openid.net/event/backchannel-logout":{}}}`,
		`{"jti":"1","iat":1,"aud":"mesh","sub_id":{"format":"aliases","identifiers":[{"format":"uri","uri":"acct:a"}]},` +
			`"events":{"https://schemas.openid.net/secevent/risc/event-type/account-purged":{},"x":true}}`,
		`{"jti":"1","iat":1,"events":{"x":null},"sub_id":[]}`,
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, payload []byte) {
		all, _ := idpevents.ReadReport(payload, time.Unix(2, 0))
		for _, who := range all {
			if who.Subject != "" && !strings.HasPrefix(who.Subject, "okta/") {
				t.Errorf("the token names the subject %q, want only subjects of okta", who.Subject)
			}
		}
	})
}

func TestSharedSignalSubjectFormatsMapToUsersOrSessions(t *testing.T) {
	t.Parallel()
	const revoked, disabled = "caep/event-type/session-revoked", "risc/event-type/account-disabled"
	for name, tc := range map[string]struct{ event, subject, want string }{
		"a user": {disabled, `"sub_id":{"format":"iss_sub","iss":"https://idp.example.com","sub":"ana"}`,
			"subject okta/ana"},
		"an address": {disabled, `"sub_id":{"format":"email","email":"ana@example.com"}`, "email ana@example.com"},
		"a session":  {revoked, `"sub_id":{"format":"opaque","id":"s1"}`, "session s1"},
		"an account": {disabled, `"sub_id":{"format":"opaque","id":"ana"}`, "subject okta/ana"},
		"a user's session": {revoked, `"sub_id":{"format":"complex","session":{"format":"opaque","id":"s1"},` +
			`"user":{"format":"email","email":"ana@example.com"}}`, "email ana@example.com"},
		"a session alone": {revoked, `"sub_id":{"format":"complex","session":{"format":"opaque","id":"s1"}}`,
			"session s1"},
		"a user of another issuer": {disabled, `"sub_id":{"format":"iss_sub","iss":"https://x.example","sub":"ana"}`, ""},
		"a telephone":              {disabled, `"sub_id":{"format":"phone_number","phone_number":"+1"}`, "+1"},
		"an acct URI":              {disabled, `"sub_id":{"format":"account","uri":"acct:a%2Bb@c"}`, "acct:a%2Bb@c a+b@c"},
		"a URI":                    {disabled, `"sub_id":{"format":"uri","uri":"urn:x:1"}`, "urn:x:1"},
		"a mailto URI":             {disabled, `"sub_id":{"format":"uri","uri":"mailto:a@c"}`, "mailto:a@c a@c"},
		"a DID":                    {disabled, `"sub_id":{"format":"did","url":"did:example:1"}`, "did:example:1"},
		"aliases, some of no use": {disabled, `"sub_id":{"format":"aliases","identifiers":[7,{"format":"x"},` +
			`{"format":"email","email":"a@c"},{"format":"opaque","id":"ana"}]}`, "email a@c subject okta/ana"},
		"a user with aliases": {revoked, `"sub_id":{"format":"complex","user":{"format":"aliases","identifiers":` +
			`[{"format":"opaque","id":"ana"}]}}`, "subject okta/ana"},
		"the session of a user who may be unknown": {revoked, `"sub_id":{"user":{"format":"did","url":"did:x:1"},` +
			`"session":{"format":"opaque","id":"s1"}}`, "did:x:1 session s1"},
		"a device":      {revoked, `"sub_id":{"format":"complex","device":{"format":"opaque","id":"d"}}`, ""},
		"nobody":        {disabled, `"x":1`, ""},
		"another event": {"ssf/event-type/verification", `"sub_id":{"format":"opaque","id":"s1"}`, ""},
	} {
		payload := `{"jti":"1","iat":1,"aud":"mesh","events":{"https://schemas.openid.net/secevent/` + tc.event +
			`":{}},` + tc.subject + `}`
		all, names := idpevents.ReadReport([]byte(payload), time.Unix(2, 0))

		got := strings.Join(names, " ")
		for _, who := range all {
			for kind, value := range map[string]string{"subject": who.Subject, "email": who.Email, "session": who.Session} {
				if value != "" {
					got = strings.TrimSpace(got + " " + kind + " " + value)
				}
			}
		}
		if got != tc.want {
			t.Errorf("%s: affected subjects = %q, want %q", name, got, tc.want)
		}
	}
}

func FuzzSCIM(f *testing.F) {
	for _, body := range []string{`{"userName": "ana", "active": "False"}`, `{"Operations": [{"op": "Replace"}]}`,
		`{"Operations": [{"op": "add", "value": {"active": null}}]}`, `{"userName": "\ud800", "emails": [{}]}`} {
		f.Add(`userName eq "ana"`, body)
	}
	f.Fuzz(func(t *testing.T, filter, body string) {
		if name, back := idpevents.ParseSCIM(filter, body); name != back {
			t.Errorf("the SCIM ID of user %q resolves to user %q, want the same user", name, back)
		}
	})
}
