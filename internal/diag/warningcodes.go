package diag

// The codes of warnings whose kind has several causes. Any other warning has the lower-case name of its kind
// as its code, such as "node_down". A FailingUpstream has the code of the warning that it causes.
//
//nolint:lll // one line for each code, from which the reference page is generated
const (
	WarnAccountCheck          = "account_check"          // an identity provider returns errors for the checks of one account
	WarnAuditAggregator       = "audit_aggregator"       // an aggregator is not accepting audit records
	WarnAuditBacklog          = "audit_backlog"          // audit records are piling up on nodes
	WarnAuditExportMissing    = "audit_export_missing"   // an aggregator lacks an audit export that another aggregator has
	WarnAuditExportStalled    = "audit_export_stalled"   // an audit export has records waiting, and has delivered none for 90 seconds
	WarnAuditNoAggregator     = "audit_no_aggregator"    // the mesh has no aggregator
	WarnDuplicateAddress      = "duplicate_address"      // running nodes advertise the same mesh or gossip address
	WarnLinkCut               = "link_cut"               // one region cannot connect to another
	WarnLinkPartial           = "link_partial"           // some nodes of one region cannot connect to some of another
	WarnListenerCertificate   = "listener_certificate"   // a file in a node's tls.certificates is not valid
	WarnProfileCopy           = "profile_copy"           // an outdated copy of a stored profile is in use, and expires soon or has expired
	WarnProfileInUse          = "profile_in_use"         // a stored profile is in use, and expires soon or has expired
	WarnRemovedProxy          = "removed_proxy"          // a deleted or revoked proxy is still running, and may serve users
	WarnRouteAudit            = "route_audit"            // a route requires audit records that a proxy cannot write
	WarnRouteLoop             = "route_loop"             // a route's upstream points back to the mesh
	WarnRouteNoProvider       = "route_no_provider"      // a route requires sign-in but has no identity provider
	WarnRouteNoProxy          = "route_no_proxy"         // a route needs a proxy that is missing or down
	WarnRouteSecret           = "route_secret"           // a route needs a secret that is missing or unusable
	WarnRuleForwarder         = "rule_forwarder"         // an untrusted balancer hides clients from IP rules
	WarnRuleMisspelledGroup   = "rule_misspelled_group"  // a route allows only groups that look misspelled
	WarnUpstreamDown          = "upstream_down"          // an upstream is unreachable or fails its health check
	WarnUpstreamLogin         = "upstream_login"         // an upstream refuses the mesh's login
	WarnUpstreamMisconfigured = "upstream_misconfigured" // an upstream responds but does not fit its route
	WarnUpstreamOverloaded    = "upstream_overloaded"    // a proxy is shedding a route's requests
)
