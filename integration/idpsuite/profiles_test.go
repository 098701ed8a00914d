package idpsuite_test

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// claims holds the claims of a token or of a userinfo response.
type claims = map[string]any

// errorResponse is the status and body with which a provider endpoint fails.
type errorResponse struct {
	status int
	body   string
}

// profile describes how one provider behaves when it is set up as its page in docs/identity-providers says.
// The comment on each profile names the sources that it was checked against. Discovery documents are
// abridged. For hosted services, the discovery documents and the exact error responses are unconfirmed.
type profile struct {
	name     string // name of the IdentityProvider resource
	title    string // title of the provider's row in the manual's tables
	source   string // the release or documentation that the profile was checked against
	settings string // extra top-level YAML for the IdentityProvider resource
	oidc     string // extra YAML under oidc; BASE stands for the server's address

	issuer    string // path of the issuer URL
	discovery string // discovery document; BASE stands for the server's address
	// idToken returns the ID token's claims other than iss, aud, sub, iat, exp and nonce. refresh is true if
	// the request used a refresh token.
	idToken  func(g *grant, refresh bool) claims
	userInfo func(g *grant) claims       // userinfo claims other than sub
	offline  func(asked url.Values) bool // whether this sign-in gets a refresh token

	method         string        // required client authentication method; empty accepts both
	wrongClient    errorResponse // response to a wrong method or client secret
	refusal        errorResponse // response to a disabled account's refresh; zero if unchecked
	rotates        bool          // each refresh token can be used only once
	reissues       bool          // each refresh returns a new refresh token, and the old one stays valid
	oneToken       bool          // a new refresh token replaces the user's previous one, from any browser
	staleToken     errorResponse // response to an unknown or replaced refresh token; default 400 invalid_grant
	idle           time.Duration // idle timeout of a session and its refresh tokens; 0 means none
	noOffline      errorResponse // response to a code requested with offline_access; zero allows it
	selectsAccount bool          // supports prompt=select_account
	maxAge         bool          // ID tokens have auth_time if the request has max_age
	login          loginProfile
	classes        classProfile
	needsHint      bool // sign-out requires id_token_hint
	// report builds the request that notifies the mesh of a sign-out at the provider. It is nil if the
	// provider sends no notification.
	report func(s *server, at *ssoSession) *http.Request

	noKeys bool // the JWKS is empty
	github bool
	saml   *samlProfile
	staff  string // name of the staff group in rules, after "PROVIDER/"; empty if there are no groups
}

func hasOfflineScope(asked url.Values) bool {
	return slices.Contains(strings.Fields(asked.Get("scope")), "offline_access")
}

func (g *grant) has(scope string) bool {
	return slices.Contains(strings.Fields(g.params.Get("scope")), scope)
}

func (at *ssoSession) multiFactor() bool { return at.secondFactor || at.class != "" }

// amr returns the amr claim: "pwd", followed by the given methods if the session used a second factor.
func (g *grant) amr(second ...string) []string {
	if !g.session.multiFactor() {
		return []string{"pwd"}
	}
	return append([]string{"pwd"}, second...)
}

const (
	hostedDocs = "documentation (unversioned)"

	invalidClient = `{"error":"invalid_client"}`
	invalidGrant  = `{"error":"invalid_grant"}`
)

func profiles() []profile {
	return slices.Concat([]profile{auth0(), authelia(), authentik(), dex(), entra(), gitHub(), google(),
		googleOffline(), keycloak(), okta()}, samlProfiles())
}

// Checked against these unversioned pages of auth0.com/docs:
//
//   - "Configure Step-up Authentication for Web Apps": an Action requires MFA for one acr value. Only a token
//     that follows the challenge has amr, so a refresh or a silent sign-in has none.
//   - "Force Reauthentication in OIDC": max_age or prompt=login adds auth_time.
//   - "OIDC Back-Channel Logout": the logout token has sub and sid.
//
// The profile assumes refresh token rotation and client_secret_post, which are the harder settings.
func auth0() profile {
	const multiFactor = "http://schemas.openid.net/pape/policies/2007/06/multi-factor"
	userClaims := func(g *grant) claims {
		return claims{"email": g.email(), "email_verified": true, "name": g.name, "https://iapmesh/groups": g.groups}
	}

	return profile{
		name: "auth0", title: "[Auth0](auth0.md)", settings: "preset: auth0", staff: "staff", issuer: "/",
		source: hostedDocs,
		discovery: `{"issuer":"BASE/","authorization_endpoint":"BASE/authorize","token_endpoint":"BASE/oauth/token",
			"userinfo_endpoint":"BASE/userinfo","jwks_uri":"BASE/.well-known/jwks.json",
			"revocation_endpoint":"BASE/oauth/revoke","end_session_endpoint":"BASE/oidc/logout",
			"scopes_supported":["openid","profile","offline_access","name","email"],
			"response_types_supported":["code","token","id_token"],
			"id_token_signing_alg_values_supported":["HS256","RS256","PS256"],
			"token_endpoint_auth_methods_supported":["client_secret_basic","client_secret_post","private_key_jwt"]}`,
		idToken: func(g *grant, refresh bool) claims {
			c := userClaims(g)
			c["sid"] = g.session.id
			if strings.Contains(g.params.Get("prompt"), "login") {
				c["auth_time"] = g.session.began.Unix()
			}
			if g.session.multiFactor() && g.interactive && !refresh {
				c["amr"] = []string{"mfa"}
			}
			return c
		},
		userInfo: userClaims, offline: hasOfflineScope, rotates: true, method: "client_secret_post",
		wrongClient: errorResponse{401, `{"error":"access_denied","error_description":"Unauthorized"}`},
		refusal:     errorResponse{403, `{"error":"invalid_grant","error_description":"user is blocked"}`},
		maxAge:      true,
		classes:     classProfile{strong: multiFactor, multiFactor: multiFactor, unmet: "access_denied"},
		report:      func(s *server, at *ssoSession) *http.Request { return s.backChannel(at, nil) },
	}
}

// Checked against tag v4.39.20 of github.com/authelia/authelia. In internal/:
//
//   - handlers/handler_oauth2_token.go: a refresh does not load the account.
//   - handlers/handler_oauth2_oidc_userinfo.go and oidc/claims.go: for an account that it cannot load,
//     userinfo repeats the ID token without the standard profile claims. The old groups remain.
//   - oidc/discovery.go: there is no logout endpoint. select_account is listed, but no handler reads it.
//
// The profile has a claims_policy that puts email and groups into ID tokens, which is the harder case. Token
// rotation and error responses come from a library that was not checked.
func authelia() profile {
	original := func(g *grant) claims {
		return claims{"auth_time": g.session.began.Unix(), "amr": g.amr("otp", "mfa"), "azp": clientID,
			"groups": g.firstGroups}
	}

	return profile{
		name: "authelia", title: "[Authelia](authelia.md)", settings: "preset: authelia", staff: "staff",
		source: "source of 4.39.20",
		discovery: `{"issuer":"BASE","authorization_endpoint":"BASE/api/oidc/authorization",
			"token_endpoint":"BASE/api/oidc/token","userinfo_endpoint":"BASE/api/oidc/userinfo",
			"jwks_uri":"BASE/jwks.json","revocation_endpoint":"BASE/api/oidc/revocation",
			"scopes_supported":["offline_access","openid","profile","email","groups"],
			"prompt_values_supported":["consent","login","none","select_account"],
			"authorization_response_iss_parameter_supported":true,
			"token_endpoint_auth_methods_supported":["client_secret_basic","client_secret_post","none"]}`,
		idToken: func(g *grant, _ bool) claims {
			c := original(g)
			c["email"] = g.email()
			return c
		},
		userInfo: func(g *grant) claims {
			if g.disabled {
				return original(g)
			}
			return claims{"email": g.email(), "email_verified": true, "name": g.name, "groups": g.groups}
		},
		offline: hasOfflineScope, rotates: true, method: "client_secret_basic", wrongClient: errorResponse{401, invalidClient},
		login: autheliaLogin(),
	}
}

// Checked against the API reference of authentik 2026.2.2 (OAuth2Provider in schema.yml), which confirms
// back-channel logout, claims in the ID token, and a new token on each refresh if refresh_token_threshold is
// zero. The rest follows development commits of authentik/providers/oauth2 in github.com/goauthentik/authentik:
//
//   - id_token.py (014e22c3): auth_time, amr, sid and a constant acr.
//   - signals.py (0301574b): back-channel logout, and deactivating a user deletes their refresh tokens.
//
// The profile has the scope mapping that the manual suggests. By the preview of the 2025.10 release notes,
// the default mapping sends email_verified: false. Error responses are unconfirmed.
func authentik() profile {
	userClaims := func(g *grant) claims {
		return claims{"email": g.email(), "email_verified": true, "name": g.name, "groups": g.groups}
	}

	return profile{
		name: "authentik", title: "[authentik](authentik.md)", staff: "staff", issuer: "/application/o/mesh/",
		source: "2026.2.2 (API reference) and development source",
		discovery: `{"issuer":"BASE/application/o/mesh/","authorization_endpoint":"BASE/application/o/authorize/",
			"token_endpoint":"BASE/application/o/token/","userinfo_endpoint":"BASE/application/o/userinfo/",
			"end_session_endpoint":"BASE/application/o/mesh/end-session/","jwks_uri":"BASE/application/o/mesh/jwks/",
			"revocation_endpoint":"BASE/application/o/revoke/","id_token_signing_alg_values_supported":["RS256"],
			"scopes_supported":["email","offline_access","profile","openid"],
			"token_endpoint_auth_methods_supported":["client_secret_post","client_secret_basic"]}`,
		idToken: func(g *grant, _ bool) claims {
			c := userClaims(g)
			c["auth_time"], c["amr"], c["sid"] = g.session.began.Unix(), g.amr("mfa"), g.session.id
			return c
		},
		userInfo: userClaims, offline: hasOfflineScope, rotates: true,
		wrongClient: errorResponse{400, invalidClient}, refusal: errorResponse{400, invalidGrant},
		login:   authentikLogin(),
		classes: classProfile{plain: "goauthentik.io/providers/oauth2/default"},
		report:  func(s *server, at *ssoSession) *http.Request { return s.backChannel(at, nil) },
	}
}

// Checked against tag v2.45.1 of github.com/dexidp/dex, with a password connector such as LDAP. In server/:
//
//   - handlers.go: exchangeAuthCode deletes the user's previous refresh token for the client. Dex sets no
//     session cookie, ignores prompt and max_age, and has no logout or revocation endpoint.
//   - oauth2.go: idTokenClaims has no auth_time, amr, acr or sid, and omits empty groups.
//   - refreshhandlers.go: a replaced token gets status 400. A deleted user gets 500, like a storage failure.
func dex() profile {
	userClaims := func(g *grant) claims {
		c := claims{"email": g.email(), "email_verified": true, "name": g.name}
		if g.has("groups") && len(g.groups) > 0 {
			c["groups"] = g.groups
		}
		return c
	}

	return profile{
		name: "dex", title: "[Dex](dex.md)", settings: "preset: dex", staff: "staff",
		source: "source of 2.45.1",
		discovery: `{"issuer":"BASE","authorization_endpoint":"BASE/auth","token_endpoint":"BASE/token",
			"userinfo_endpoint":"BASE/userinfo","jwks_uri":"BASE/keys","response_types_supported":["code"],
			"id_token_signing_alg_values_supported":["RS256"],
			"scopes_supported":["openid","email","groups","profile","offline_access"],
			"token_endpoint_auth_methods_supported":["client_secret_basic","client_secret_post"]}`,
		idToken: func(g *grant, _ bool) claims { return userClaims(g) }, userInfo: userClaims,
		offline: hasOfflineScope, rotates: true, oneToken: true, login: loginProfile{wanted: always},
		wrongClient: errorResponse{401, invalidClient}, refusal: errorResponse{500, `{"error":"invalid_request"}`},
		staleToken: errorResponse{400, `{"error":"invalid_request",
			"error_description":"Refresh token is invalid or has already been claimed by another client."}`},
	}
}

// generic does not model a real product. It has an SSO session and independent refresh tokens, and needs no
// preset.
func generic() profile {
	p := dex()
	return profile{
		name: "generic", oidc: "scopes: [openid, email, profile, groups]", staff: "staff",
		discovery: p.discovery, idToken: p.idToken, userInfo: p.userInfo,
		offline: hasOfflineScope, rotates: true, maxAge: true,
		wrongClient: errorResponse{401, invalidClient}, refusal: errorResponse{400, invalidGrant},
	}
}

// Checked against these unversioned pages of learn.microsoft.com/entra/identity-platform:
//
//   - v2-oauth2-auth-code-flow: the error codes. A refresh returns a new token without revoking the old one.
//   - optional-claims-reference (dated 2026-07-22): xms_edov, amr, auth_time and acrs.
//
// The profile sends auth_time only in a step-up, which is the harder case. The parameters of front-channel
// logout are unconfirmed.
func entra() profile {
	return profile{
		name: "entra", title: "[Entra ID](entra.md)", settings: "preset: entra", staff: "staff",
		source: hostedDocs,
		issuer: "/tenant/v2.0",
		discovery: `{"issuer":"BASE/tenant/v2.0","authorization_endpoint":"BASE/tenant/oauth2/v2.0/authorize",
			"token_endpoint":"BASE/tenant/oauth2/v2.0/token","userinfo_endpoint":"BASE/oidc/userinfo",
			"end_session_endpoint":"BASE/tenant/oauth2/v2.0/logout","jwks_uri":"BASE/tenant/discovery/v2.0/keys",
			"scopes_supported":["openid","profile","email","offline_access"],
			"id_token_signing_alg_values_supported":["RS256"],
			"token_endpoint_auth_methods_supported":["client_secret_post","private_key_jwt","client_secret_basic"]}`,
		idToken: func(g *grant, _ bool) claims {
			return claims{"email": g.email(), "xms_edov": true, "name": g.name, "groups": g.groups,
				"amr": g.amr("mfa"), "sid": g.session.id}
		},
		userInfo: func(g *grant) claims { return claims{"email": g.email(), "name": g.name} },
		offline:  hasOfflineScope, reissues: true, selectsAccount: true, wrongClient: errorResponse{401, invalidClient},
		refusal: errorResponse{400, `{"error":"interaction_required","error_description":"AADSTS53003: blocked"}`},
		maxAge:  true, login: entraLogin(), classes: classProfile{strong: "c1", contexts: true},
		report: func(s *server, at *ssoSession) *http.Request { // the request has no iss parameter
			return s.toMesh(http.MethodGet, "frontchannel_logout?sid="+at.id, "", "")
		},
	}
}

// Checked against the unversioned page "Authorizing OAuth apps" of docs.github.com: the endpoints, the token
// response and prompt=select_account. The REST responses are unconfirmed. Expiring tokens and the limit of
// ten tokens per user are not simulated. The rule and the organization differ in letter case.
func gitHub() profile {
	return profile{
		name: "github", title: "[GitHub](github.md)", settings: "preset: github", staff: "acme-corp/staff",
		source: hostedDocs,
		github: true, selectsAccount: true,
		discovery: `{"authorization_endpoint":"BASE/login/oauth/authorize",
			"token_endpoint":"BASE/login/oauth/access_token"}`,
		wrongClient: errorResponse{200, `{"error":"incorrect_client_credentials"}`},
	}
}

// Checked against the unversioned page developers.google.com/identity/siwg/security-bundle: only verified
// apps that opt in get auth_time and amr. Quotations of that page confirm that Google cannot be asked to
// reauthenticate. It is unconfirmed that a refresh token needs both access_type=offline and consent.
func google() profile {
	userClaims := func(g *grant) claims {
		return claims{"email": g.email(), "email_verified": true, "name": g.name, "hd": "example.com"}
	}

	return profile{
		name: "google", title: "[Google](google.md)", settings: "preset: google",
		source: hostedDocs,
		discovery: `{"issuer":"BASE","authorization_endpoint":"BASE/o/oauth2/v2/auth","token_endpoint":"BASE/token",
			"userinfo_endpoint":"BASE/v1/userinfo","revocation_endpoint":"BASE/revoke",
			"jwks_uri":"BASE/oauth2/v3/certs","scopes_supported":["openid","email","profile"],
			"id_token_signing_alg_values_supported":["RS256"],
			"grant_types_supported":["authorization_code","refresh_token"],
			"token_endpoint_auth_methods_supported":["client_secret_post","client_secret_basic"]}`,
		idToken: func(g *grant, _ bool) claims { return userClaims(g) }, userInfo: userClaims,
		offline: func(asked url.Values) bool {
			return asked.Get("access_type") == "offline" && strings.Contains(asked.Get("prompt"), "consent")
		},
		selectsAccount: true, wrongClient: errorResponse{401, invalidClient}, refusal: errorResponse{400, invalidGrant},
		login: loginProfile{wanted: never},
	}
}

func googleOffline() profile {
	p := google()
	p.name, p.title, p.oidc = "google-offline", "Google with `access_type: offline`", "access_type: offline"
	return p
}

// Checked against the documentation of the Red Hat build of Keycloak:
//
//   - Server Administration Guide 26.4, sections 6.3 and 6.4: a refresh resets "SSO Session Idle", and offline
//     tokens need the role offline_access, which these users lack.
//   - The upgrade notes for 26.2: a first sign-in with offline_access leaves no SSO session. The profile
//     assumes the same when that request is refused.
//
// The reissued refresh token and the errors not_allowed and "User disabled" match TokenManager.java of
// unidentified versions. Step-up and logout are unconfirmed. The mesh recognizes Keycloak by its issuer.
func keycloak() profile {
	userClaims := func(g *grant) claims {
		return claims{"email": g.email(), "email_verified": true, "name": g.name,
			"realm_access": claims{"roles": g.groups}}
	}

	const protocol = "BASE/realms/staff/protocol/openid-connect"
	return profile{
		name: "keycloak", title: "[Keycloak](keycloak.md)", oidc: "groups_claim: realm_access.roles",
		source: "documentation of 26.4 (Red Hat build)",
		staff:  "staff", issuer: "/realms/staff",
		discovery: strings.ReplaceAll(`{"issuer":"BASE/realms/staff","authorization_endpoint":"AT/auth",
			"token_endpoint":"AT/token","userinfo_endpoint":"AT/userinfo","end_session_endpoint":"AT/logout",
			"jwks_uri":"AT/certs","revocation_endpoint":"AT/revoke",
			"scopes_supported":["openid","email","profile","roles","offline_access"],
			"id_token_signing_alg_values_supported":["PS384","RS256","HS256","ES256"],
			"authorization_response_iss_parameter_supported":true,
			"token_endpoint_auth_methods_supported":["private_key_jwt","client_secret_basic","client_secret_post"]}`,
			"AT", protocol),
		idToken: func(g *grant, _ bool) claims {
			c := userClaims(g)
			c["auth_time"], c["amr"], c["sid"], c["azp"] = g.session.began.Unix(), g.amr("mfa"), g.session.id, clientID
			return c
		},
		userInfo: userClaims, offline: func(url.Values) bool { return true }, idle: 30 * time.Minute,
		classes:     classProfile{strong: "gold", plain: "1"},
		reissues:    true,
		noOffline:   errorResponse{400, `{"error":"not_allowed"}`},
		wrongClient: errorResponse{401, `{"error":"unauthorized_client"}`},
		refusal:     errorResponse{400, `{"error":"invalid_grant","error_description":"User disabled"}`},
		report: func(s *server, at *ssoSession) *http.Request {
			return s.backChannel(at, claims{"revoke_offline_access": true})
		},
	}
}

// Checked against the unversioned page developer.okta.com/docs/guides/step-up-authentication: the claims,
// the acr values and the error for an unmet value. The Shared Signals event is unconfirmed. Every user is
// in so many groups that the ID token does not fit into one cookie.
func okta() profile {
	groups := func(g *grant) []string { return append(manyGroups(80), g.groups...) }
	return profile{
		name: "okta", title: "[Okta](okta.md)", settings: "preset: okta\nshared_signals: {audience: mesh}",
		source: hostedDocs,
		staff:  "staff",
		discovery: `{"issuer":"BASE","authorization_endpoint":"BASE/oauth2/v1/authorize",
			"token_endpoint":"BASE/oauth2/v1/token","userinfo_endpoint":"BASE/oauth2/v1/userinfo",
			"end_session_endpoint":"BASE/oauth2/v1/logout","revocation_endpoint":"BASE/oauth2/v1/revoke",
			"jwks_uri":"BASE/oauth2/v1/keys","id_token_signing_alg_values_supported":["RS256"],
			"scopes_supported":["openid","email","profile","offline_access","groups"],
			"token_endpoint_auth_methods_supported":["client_secret_basic","client_secret_post","none"]}`,
		idToken: func(g *grant, _ bool) claims {
			return claims{"email": g.email(), "name": g.name, "auth_time": g.session.began.Unix(),
				"amr": g.amr("mfa", "otp"), "groups": groups(g)}
		},
		userInfo: func(g *grant) claims {
			return claims{"email": g.email(), "email_verified": true, "name": g.name, "groups": groups(g)}
		},
		offline: hasOfflineScope, needsHint: true, login: loginProfile{oktaPipeline: "idx"},
		classes: classProfile{strong: "phr", multiFactor: "urn:okta:loa:2fa:any",
			unmet: "unmet_authentication_requirements"},
		wrongClient: errorResponse{401, invalidClient}, refusal: errorResponse{400, invalidGrant},
		report: func(s *server, at *ssoSession) *http.Request {
			user := claims{"format": "iss_sub", "iss": s.issuerURL(), "sub": at.name}
			return s.toMesh(http.MethodPost, "events", "application/secevent+jwt", s.sign(claims{"aud": "mesh",
				"jti": at.id, "events": claims{"https://schemas.openid.net/secevent/caep/event-type/session-revoked": claims{"subject": claims{"user": user}}}}))
		},
	}
}
