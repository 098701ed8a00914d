package oauth2proxy

import (
	"slices"
	"strconv"
	"strings"
)

// leftOut lists the options that have no equivalent and can be omitted without widening access. Any other
// unread option is assumed to restrict access. The table is read-only.
var leftOut = []struct{ options, why string }{
	{"cookie_secret cookie_secret_file", "not needed: the mesh generates and rotates its own keys"},
	{"cookie_name cookie_domains cookie_path cookie_secure cookie_httponly cookie_samesite " +
		"cookie_csrf_per_request cookie_csrf_per_request_limit cookie_csrf_expire cookie_csrf_samesite " +
		"whitelist_domains",
		"not needed: the mesh sets a cookie for each host and redirects only to its own hosts"},
	{"session_store_type session_cookie_minimal redis_connection_url redis_username redis_password " +
		"redis_use_sentinel redis_sentinel_password redis_sentinel_master_name redis_sentinel_connection_urls " +
		"redis_use_cluster redis_cluster_connection_urls redis_ca_path redis_insecure_skip_tls_verify " +
		"redis_connection_idle_timeout", "not needed: the mesh has no session store"},
	{"code_challenge_method force_code_challenge_method insecure_oidc_skip_nonce encode_state " +
		"auth_request_response_mode relative_redirect_url", "not needed: the mesh always uses PKCE and a nonce"},
	{"http_address https_address force_https",
		"the node serves only HTTPS, on --listen-proxy (default: port 443 on all interfaces)"},
	{"tls_min_version tls_cipher_suites", "the node's TLS settings are not configurable"},
	{"reverse_proxy real_client_ip_header trusted_proxy_ips",
		"list your load balancers under trusted_proxies in Settings"},
	{"metrics_address metrics_secure_address metrics_tls_cert_file metrics_tls_key_file ping_path " +
		"ping_user_agent ready_path gcp_healthchecks", "/healthz, /readyz and /metrics are at --listen-ops"},
	{"auth_logging auth_logging_format request_logging request_logging_format standard_logging " +
		"standard_logging_format errors_to_info_log exclude_logging_paths logging_local_time " +
		"silence_ping_logging request_id_header logging_filename logging_max_size logging_max_age " +
		"logging_max_backups logging_compress",
		"the node logs to standard error, and each request is in the audit log"},
	{"custom_templates_dir custom_sign_in_logo banner footer show_debug_on_error provider_display_name " +
		"skip_provider_button proxy_prefix",
		"the mesh has its own pages, and sends users straight to the provider"},
	{"htpasswd_file htpasswd_user_groups display_htpasswd_form", "these users need an account at the provider"},
	{"trusted_ips", "these addresses now require sign-in, unless you add {anyone: true, ips: " +
		"[NETWORK]} to allow"},
	{"skip_auth_preflight",
		"OPTIONS requests now require sign-in: list the allowed origins in the route's cors.origins"},
	{"skip_jwt_bearer_tokens extra_jwt_issuers bearer_token_login_fallback oidc_extra_audiences",
		"the provider's tokens are not accepted: programs must use iapmesh token or authenticate as a Service"},
	{"api_routes force_json_errors", "a route with api: true returns 401 instead of a redirect"},
	{"pass_access_token pass_authorization_header basic_auth_password signature_key",
		"the application receives a signed JWT in X-Iapmesh-Jwt-Assertion instead of a token or password"},
	{"skip_auth_strip_headers", "the mesh always strips incoming identity headers"},
	{"insecure_oidc_allow_unverified_email", "email addresses that the provider marks as unverified do not " +
		"grant access"},
	{"insecure_oidc_skip_issuer_verification ssl_insecure_skip_verify",
		"the mesh always verifies the provider: specify its CA with --provider-ca"},
	{"ssl_upstream_insecure_skip_verify", "the mesh always verifies the application: set upstreams[].ca"},
	{"flush_interval disable_keep_alives allow_query_semicolons", "the mesh has no such setting"},
	{"prompt approval_prompt", "the provider decides whether to prompt users who are already signed in"},
	{"backend_logout_url validate_url", "the mesh reads all endpoints from the issuer's discovery document"},
	{"entra_id_federated_token_auth", "the mesh needs a client secret"},
	{"google_admin_email google_service_account_json google_use_application_default_credentials " +
		"google_target_principal google_use_organization_id google_admin_api_user_scope",
		"the mesh does not query Google's directory"},
}

// restrictions holds explanations for common unsupported options that restrict access. The table is
// read-only.
var restrictions = []struct{ options, why string }{
	{"google_group google_groups", "Google does not send groups, and the mesh does not query its directory"},
	{"github_repo github_token github_users gitlab_projects bitbucket_team bitbucket_repository",
		"the mesh supports groups, organizations and teams, but not repositories or user names"},
	{"allowed_groups allowed_roles keycloak_groups gitlab_groups github_org github_team oidc_issuer_url " +
		"oidc_email_claim oidc_groups_claim user_id_claim", "it cannot be carried over for this provider"},
	{"acr_values", "add acr: [VALUE] to the rule to have the mesh request and verify it"},
}

// reportUnread adds a note for each unread option and each oauth2-proxy environment variable.
func (c *converter) reportUnread(environ []string) {
	for _, name := range c.unread() {
		c.reportOption(name, name, "this option is unknown or has no equivalent, and it may restrict access")
	}

	for _, variable := range environ {
		variable, value, _ := strings.Cut(variable, "=")
		name, ours := strings.CutPrefix(variable, "OAUTH2_PROXY_")
		switch name = strings.ToLower(name); {
		case !ours || value == "":
		case name == "client_secret":
			c.note(variable, "environment variables are not read")
		case name == "skip_auth_regex" || name == "skip_auth_routes":
			c.plan.Details.Public = nil
			c.note(variable, "environment variables are not read, and this one overrides the file: all paths "+
				"require sign-in")
		default:
			c.reportOption(variable, name, "environment variables are not read, and this one may restrict access: add "+
				"it to the file")
		}
	}
}

func (c *converter) reportOption(shown, option, reason string) {
	for _, row := range leftOut {
		if slices.Contains(strings.Fields(row.options), option) {
			c.note(shown, row.why)
			return
		}
	}
	for _, row := range restrictions {
		if shown == option && slices.Contains(strings.Fields(row.options), option) {
			reason = row.why
		}
	}
	if quoted := strconv.Quote(shown); quoted != `"`+shown+`"` {
		shown = quoted
	}
	c.restricts(shown, reason)
}
