package idpclient_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
)

func TestIdentityOfParsesClaims(t *testing.T) {
	t.Parallel()
	type who = identity.Identity
	at, unverified := time.Unix(1800000000, 0), who{Subject: "okta/1", UnverifiedEmail: "a@b"}
	for name, test := range map[string]struct {
		claims string
		want   who
	}{
		"all of it": {
			`{"sub":"00u1","email":"ana@example.com","email_verified":true,"name":"Ana","groups":["b","a","b"],"auth_time":1800000000,"iat":1800000009,"amr":["pwd","otp"]}`,
			who{Subject: "okta/00u1", Email: "ana@example.com", Name: "Ana", Groups: []string{"okta/a", "okta/b"},
				AuthTime: at, AMR: []string{"pwd", "otp"}},
		},
		"the least":                                 {`{"sub":"1","iat":1800000000}`, who{Subject: "okta/1", AuthTime: at}},
		"an e-mail unverified":                      {`{"sub":"1","email":"a@b","email_verified":false}`, unverified},
		"unverified, in a string":                   {`{"sub":"1","email":"a@b","email_verified":"false"}`, unverified},
		"unverified, as Entra ID says it":           {`{"sub":"1","email":"a@b","xms_edov":false}`, unverified},
		"unverified, as Google's older API says it": {`{"sub":"1","email":"a@b","verified_email":false}`, unverified},
		"one method":                                {`{"sub":"1","amr":"mfa"}`, who{Subject: "okta/1", AMR: []string{"mfa"}}},
		"a second factor after many methods": {`{"sub":"1","amr":["1",2,"3","4","5","6","7","8","9","mfa"]}`,
			who{Subject: "okta/1", AMR: []string{"1", "3", "4", "5", "6", "7", "8", "mfa"}}},
		"verified, in a string": {`{"sub":"1","email":"a@b","email_verified":"true"}`,
			who{Subject: "okta/1", Email: "a@b"}},
		"verified, in nonsense":   {`{"sub":"1","email":"a@b","email_verified":7}`, unverified},
		"not said to be verified": {`{"sub":"1","email":"a@b"}`, who{Subject: "okta/1", Email: "a@b"}},
		"said in another case":    {`{"sub":"1","Email":"a@b","EMAIL_VERIFIED":true}`, who{Subject: "okta/1"}},
		"an e-mail of two @": {`{"sub":"1","email":"root@corp.example@evil.example"}`,
			who{Subject: "okta/1"}},
		"an e-mail of no @":          {`{"sub":"1","email":"root"}`, who{Subject: "okta/1"}},
		"an e-mail of nobody":        {`{"sub":"1","email":"@b"}`, who{Subject: "okta/1"}},
		"an e-mail with a line":      {`{"sub":"1","email":"a@b\r\nX: y"}`, who{Subject: "okta/1"}},
		"an e-mail with white space": {`{"sub":"1","email":"a b@c"}`, who{Subject: "okta/1"}},
		"one group": {`{"sub":"1","groups":"a"}`,
			who{Subject: "okta/1", Groups: []string{"okta/a"}}},
		"groups with a slash": {`{"sub":"1","groups":["other/a",""]}`,
			who{Subject: "okta/1", Groups: []string{"okta/other/a"}}},
		"no groups": {`{"sub":"1","groups":[]}`, who{Subject: "okta/1"}},
		"a name that is none": {`{"sub":"1","name":"a\u0000b","preferred_username":"ana"}`,
			who{Subject: "okta/1", Name: "ana"}},
		"methods that are none": {`{"sub":"1","amr":["pwd","\n",""]}`,
			who{Subject: "okta/1", AMR: []string{"pwd"}}},
		"a time that is none": {`{"sub":"1","auth_time":"now","iat":-5}`, who{Subject: "okta/1"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := idpclient.IdentityOf("okta", resource.OIDC{}, []byte(test.claims))
			if err != nil {
				t.Fatal(err)
			}

			if len(got.Groups) == 0 {
				got.Groups = nil
			}
			got.GroupsUnknown = false // TestUnreadableGroupsClaimSetsGroupsUnknown covers this field
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Errorf("identity (-want +got):\n%s", diff)
			}
		})
	}
}

func TestUnreadableGroupsClaimSetsGroupsUnknown(t *testing.T) {
	t.Parallel()
	many, err := json.Marshal(make([]string, 20_001))
	if err != nil {
		t.Fatal(err)
	}

	for name, test := range map[string]struct {
		claims string
		known  bool
	}{
		"none":                           {`{"sub":"1","groups":[]}`, true},
		"one":                            {`{"sub":"1","groups":"a"}`, true},
		"no claim":                       {`{"sub":"1"}`, false},
		"a claim of another name":        {`{"sub":"1","Groups":["a"]}`, false},
		"null":                           {`{"sub":"1","groups":null}`, false},
		"elsewhere":                      {`{"sub":"1","_claim_names":{"groups":"src1"}}`, false},
		"a few, the rest elsewhere":      {`{"sub":"1","groups":["a"],"_claim_names":{"groups":"src1"}}`, false},
		"another claim elsewhere":        {`{"sub":"1","groups":["a"],"_claim_names":{"address":"src1"}}`, true},
		"elsewhere, in nonsense":         {`{"sub":"1","groups":["a"],"_claim_names":["groups"]}`, false},
		"more than are named":            {`{"sub":"1","groups":["a"],"hasgroups":true}`, false},
		"more than are named, in a text": {`{"sub":"1","groups":["a"],"hasgroups":"true"}`, false},
		"a fraction":                     {`{"sub":"1","groups":[1.5]}`, false},
		"yes or no":                      {`{"sub":"1","groups":[true]}`, false},
		"a list in a list":               {`{"sub":"1","groups":[["a"]]}`, false},
		"an object that says no":         {`{"sub":"1","groups":{"a":false}}`, false},
		"an object without a name":       {`{"sub":"1","groups":[{"title":"a"}]}`, false},
		"one object of two without":      {`{"sub":"1","groups":[{"name":"a"},{"title":"b"}]}`, false},
		"an object with an empty name":   {`{"sub":"1","groups":[{"name":"","id":7}]}`, false},
		"one with a line":                {`{"sub":"1","groups":["a\nb"]}`, false},
		"one of broken text":             {`{"sub":"1","groups":["a\ud800"]}`, false},
		"a long one":                     {`{"sub":"1","groups":["` + strings.Repeat("a", 257) + `"]}`, false},
		"too many":                       {`{"sub":"1","groups":` + string(many) + `}`, false},
	} {
		got, err := idpclient.IdentityOf("okta", resource.OIDC{}, []byte(test.claims))
		if err != nil || got.GroupsUnknown == test.known || !test.known && got.Groups != nil {
			t.Errorf("%s: IdentityOf = %+v, %v; want groups known = %v, and no groups if unknown", name, got, err, test.known)
		}
	}
}

func TestIdentityOfRejectsClaimsWithoutValidSubject(t *testing.T) {
	t.Parallel()
	for name, claims := range map[string]string{
		"no subject":              `{}`,
		"an empty subject":        `{"sub":""}`,
		"a subject that is none":  `{"sub":1}`,
		"a long subject":          `{"sub":"` + strings.Repeat("a", 256) + `"}`,
		"a subject with a line":   `{"sub":"a\nb"}`,
		"no object":               `[]`,
		"nothing":                 ``,
		"a subject in other case": `{"SUB":"1"}`,
	} {
		if got, err := idpclient.IdentityOf("okta", resource.OIDC{}, []byte(claims)); err == nil {
			t.Errorf("%s: IdentityOf = %+v, want an error", name, got)
		}
	}

	if got, err := idpclient.IdentityOf("okta", resource.OIDC{GroupsClaim: "roles"},
		[]byte(`{"sub":"1","groups":["admin"],"roles":["user"]}`)); err != nil ||
		cmp.Diff([]string{"okta/user"}, got.Groups) != "" {
		t.Errorf("groups with groups_claim roles = %q, %v; want [okta/user]", got.Groups, err)
	}
}

// The cases are the formats that real providers use for groups and email addresses.
func TestIdentityOfAcceptsProviderSpecificFormats(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		groupsClaim, emailClaim, claims string
		groups                          []string
		email                           string
	}{
		"numbers":           {claims: `{"groups":[101,7]}`, groups: []string{"101", "7"}},
		"one number":        {claims: `{"groups":101}`, groups: []string{"101"}},
		"objects":           {claims: `{"groups":[{"id":7,"name":"eng"}]}`, groups: []string{"eng"}},
		"objects with ids":  {claims: `{"groups":[{"id":7,"name":null}]}`, groups: []string{"7"}},
		"members of SCIM":   {claims: `{"groups":[{"value":"7","display":"eng"}]}`, groups: []string{"7"}},
		"another member":    {groupsClaim: "groups.groupId", claims: `{"groups":[{"groupId":"eng","roles":["x"]}]}`, groups: []string{"eng"}},
		"one that lacks it": {groupsClaim: "groups.groupId", claims: `{"groups":[{"groupId":"eng"},{"id":"x"}]}`},
		"roles of ZITADEL": {groupsClaim: "urn:zitadel:iam:org:project:roles",
			claims: `{"urn:zitadel:iam:org:project:roles":{"eng":{"1":"a.example"}}}`, groups: []string{"eng"}},
		"with commas":       {claims: `{"groups":"eng, ops"}`, groups: []string{"eng", "ops"}},
		"of Amazon Cognito": {claims: `{"groups":"[eng, ops]"}`, groups: []string{"eng", "ops"}},
		"JSON in a text":    {claims: `{"groups":"[\"eng\",\"ops\"]"}`, groups: []string{"eng", "ops"}},
		"one name of LDAP":  {claims: `{"groups":"cn=eng,ou=groups"}`, groups: []string{"cn=eng,ou=groups"}},
		"of Keycloak": {groupsClaim: "realm_access.roles",
			claims: `{"realm_access":{"roles":["eng"]},"groups":["x"]}`, groups: []string{"eng"}},
		"of a Keycloak client": {groupsClaim: "resource_access.my.app.roles",
			claims: `{"resource_access":{"my":{},"my.app":{"roles":["eng"]}}}`, groups: []string{"eng"}},
		"of Auth0": {groupsClaim: "https://example.com/roles",
			claims: `{"https://example.com/roles":["eng"]}`, groups: []string{"eng"}},
		"elsewhere, deeper": {groupsClaim: "realm_access.roles",
			claims: `{"realm_access":{"roles":["eng"]},"_claim_names":{"realm_access":"a"}}`},
		"an address in upn": {emailClaim: "upn", claims: `{"upn":"ana@example.com","email_verified":false}`,
			email: "ana@example.com"},
		"an address in upn, not asked for": {claims: `{"upn":"ana@example.com"}`},
		"a user name that is no address":   {emailClaim: "preferred_username", claims: `{"preferred_username":"ana"}`},
		"a list of addresses": {emailClaim: "emails", claims: `{"emails":["ana@example.com","b@example.com"]}`,
			email: "ana@example.com"},
		"an empty list of addresses": {emailClaim: "emails", claims: `{"emails":[]}`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := idpclient.IdentityOf("p", resource.OIDC{GroupsClaim: test.groupsClaim, EmailClaim: test.emailClaim},
				[]byte(`{"sub":"1",`+test.claims[1:]))
			if err != nil {
				t.Fatal(err)
			}

			var want []string
			for _, g := range test.groups {
				want = append(want, "p/"+g)
			}
			if got.GroupsUnknown != (want == nil) || cmp.Diff(want, got.Groups) != "" || got.Email != test.email {
				t.Errorf("identity = %+v, want groups %q and email %q", got, want, test.email)
			}
		})
	}
}

func FuzzClaims(f *testing.F) {
	for _, claims := range []string{
		`{"sub":"1","email":"a@b","groups":["a"],"amr":["pwd"],"iat":1}`, `{"sub":"\u2028","groups":"\ud800"}`,
		`{"iat":1e300,"sub":"1"}`, `{"sub":"1","groups":[{"name":"a"},{"id":7}],"emails":["a@b"]}`,
		`{"sub":"1","groups":"[\"a\",{\"id\":null}]"}`, `{"sub":"1","a":{"b":{"c":[{"d":{"a":{}}}]}}}`,
		`{"sub":"1","_claim_names":{"a":"b"},"a.b":"x,y"}`,
	} {
		for _, path := range []string{"", "groups", "a.b.c.d", "groups.id", ".", "emails"} {
			f.Add([]byte(claims), path)
		}
	}
	f.Fuzz(func(t *testing.T, payload []byte, path string) {
		got, err := idpclient.IdentityOf("okta", resource.OIDC{GroupsClaim: path, EmailClaim: path}, payload)
		if err != nil {
			return
		}
		if err := got.Validate(); err != nil || !strings.HasPrefix(got.Subject, "okta/") ||
			strings.Count(got.Email, "@") > 1 {
			t.Errorf("IdentityOf(%q) = %+v (validation error %v), want a valid okta identity", payload, got, err)
		}
	})
}

func TestGroupsAreKeptVerbatimWithCustomSeparator(t *testing.T) {
	t.Parallel()
	for claim, want := range map[string]string{
		`["[eng]"]`: "[eng]", `["eng "]`: "eng ", `"ops,eng"`: "ops,eng", `"[eng]"`: "[eng]", `["eng"]`: "eng",
	} {
		got, err := idpclient.IdentityOf("sso", resource.OIDC{GroupsSeparator: "\x1f"},
			[]byte(`{"sub":"1","groups":`+claim+`}`))
		if err != nil || !cmp.Equal(got.Groups, []string{"sso/" + want}) {
			t.Errorf("groups claim %s: groups = %q, %v; want only %q", claim, got.Groups, err, want)
		}
	}
}
