package feature

// Gate is the feature gate itself: a node reports its features, and refuses to make decisions based on state
// that it does not understand. Gate is in use as soon as any other feature is.
const Gate = "feature-gate"

// Reauthentication means that a node requires a revoked user to enter their credentials again. It is not
// gated, because a revocation must never be rejected. Instead, the command that revokes a user warns about
// the nodes that lack the feature.
const Reauthentication = "reauthentication"

// AddedRole means that a node can start with the aggregator role even if it joined without that role. It is
// not gated, because only the node that gains the role needs it.
const AddedRole = "added-role"

// StrictGroupsDigest means that a node accepts sessions with policy.Set.StrictGroupsDigest. Older nodes treat
// such a session as expired, so the feature does not prevent a rollback.
const StrictGroupsDigest = "strict-groups-digest"

// PartialGroups means that a node accepts sessions with policy.Set.GroupsAmong, and keeps them when policies
// name other groups. Older nodes treat such a session as expired, so the feature does not prevent a rollback.
const PartialGroups = "partial-groups"

// ZoneEditors means that teams can edit the routes of a delegated zone.
const ZoneEditors = "zone-editors"

// AuditStore means that aggregators store the audit log in indexed packs, and replicate it from each other.
// It is enabled in a new mesh, and an owner must enable it explicitly in an existing mesh.
const AuditStore = "audit-store"

// FormerNodes means that only control nodes and aggregators keep the records of proxies that left long ago.
// It is enabled in a new mesh, and an owner must enable it explicitly in an existing mesh.
const FormerNodes = "former-nodes"

// ManySecrets means that a mesh can have more secrets than a single commit can re-encrypt. Setting the 65th
// secret enables it. Storing a recipient group's earlier keys does not enable it, because revocations write
// those keys. Without the feature, the earlier keys are used only for ACME files (docs/decisions/0002).
const ManySecrets = "many-secrets"

// RegionSecrets means that a secret can be restricted to the proxies of one region. Setting the first such
// secret enables it.
const RegionSecrets = "region-secrets"

// DepartureGrace means that a proxy can decrypt with earlier hand-off secrets. It is not gated. While any
// node lacks it, a new secret is used for encryption immediately (docs/decisions/0077).
const DepartureGrace = "departure-grace"

// MemberKeys means that each member's encrypted copy of a recipient group's key is stored separately from the
// group's record (docs/decisions/0002). The leader writes these copies only after the feature is enabled. The
// writes themselves are not gated, because revocations perform them.
const MemberKeys = "member-keys"

// AuditLogEnd means that a node reports where its audit log ends. It is not gated. For nodes that lack it,
// audit verification reports that the end of the log is unknown.
const AuditLogEnd = "audit-log-end"

// AuditFacts means that a node's audit searches use package auditfacts and report their coverage. It is not
// gated. A search warns about the nodes that lack it.
const AuditFacts = "audit-facts"

// BlockAddress means that a block also applies to the user's email address. It is not gated, because a block
// must never be rejected. Instead, the command lists the nodes that lack the feature.
const BlockAddress = "block-address"

// Consents means that a node rejects the access tokens of an MCP client whose consent has ended. It is not
// gated, because a revocation must never be rejected. Instead, the command lists the nodes that lack the
// feature.
const Consents = "mcp-consents"

// NameIDDefaults means that a node requests the same NameID format as release 0.2 from the SAML providers
// that were configured under 0.2. It is not gated, because the leader writes the feature's record during the
// upgrade.
const NameIDDefaults = "name-id-defaults"

// Entrance means that proxies with dial_out reach all nodes through the user-facing HTTPS port. Setting
// Settings.entrance enables it.
const Entrance = "entrance"

// Relay means that a node can reach proxies behind NAT through other proxies, and can relay for other nodes.
// It is not gated. A proxy behind NAT connects directly to each node that lacks it (docs/decisions/0064).
const Relay = "relay"

// LongAbsence means that a private proxy may stay offline for as long as its provisioning key allows, and
// then serves only after catching up with the current state. Issuing the first such key enables it.
const LongAbsence = "long-absence"

// StepUp means that rules can require an authentication context class (ACR), and that a sign-in requests the
// class that a rule requires.
const StepUp = "step-up"

// MCPEndpoints means that the tool rules of a new MCP route without a path allow requests only at the
// conventional endpoints, / and /mcp. Older nodes would allow every path, so the first such route with a rule
// that allows tools enables the feature.
const MCPEndpoints = "mcp-endpoints"

// AppHeaders means that the headers in a route's assertion.headers are reserved only for that application.
// Older nodes reject a configuration in which any route sets such a header, so the first route that does so
// enables the feature.
const AppHeaders = "app-headers"

// Devices means that a session can identify a managed device, which rules can require and administrators can
// revoke.
const Devices = "devices"

// ShorterGrants means that an approver can grant less time than was requested. The leader allows this only
// while all nodes support the feature. A shorter grant does not enable the feature, because an approver must
// not be able to prevent a rollback. An older node still expires such a membership on time.
const ShorterGrants = "shorter-grants"

// OfflineSignIns means that the leader records the sign-ins that it terminates. It is not gated. Proxies
// renew expired tokens without a leader only while every control node supports it (docs/decisions/0099).
const OfflineSignIns = "offline-sign-ins"

// All returns the features that this binary supports. See docs/contributing/adding-a-feature.md for how
// to add one. A released entry must never change, because nodes report only its name.
func All() Table {
	return Table{
		{Name: Gate, Since: "0.3", Keys: []string{"meta/format"}, Optional: []string{"Node.features"},
			Records: []string{"StateFormat.version", "StateFormat.features"}},
		{Name: Reauthentication, Since: "0.3"},
		{Name: AddedRole, Since: "0.3"},
		{Name: StrictGroupsDigest, Since: "0.6"},
		{Name: PartialGroups, Since: "0.6"},
		{Name: AuditStore, Since: "0.3", Explicit: true},
		{Name: ManySecrets, Since: "0.3", Optional: []string{"RecipientGroup.earlier_keys", "EarlierKey.version",
			"EarlierKey.ciphertext", "EarlierKey.exposed"}},
		{Name: RegionSecrets, Since: "0.3"},
		{Name: DepartureGrace, Since: "0.4"},
		{Name: MemberKeys, Since: "0.4", Explicit: true, Optional: []string{"wrap/"}},
		{Name: "accepted-audit-loss", Since: "0.3", Optional: []string{"audit-loss/", "AcceptedLoss.id",
			"AcceptedLoss.ranges", "AcceptedLoss.by", "AcceptedLoss.at", "AcceptedLoss.reason", "LostRange.node",
			"LostRange.run", "LostRange.from", "LostRange.to_run", "LostRange.to", "LostRange.unproved",
			"LostRange.since", "LostRange.until"}},
		{Name: AuditLogEnd, Since: "0.4", Optional: []string{"Node.audit_log_end", "AuditLogEnd.run",
			"AuditLogEnd.size", "AuditLogEnd.stored", "AuditLogEnd.closed", "AuditLogEnd.at"}},
		{Name: "event-revisions", Since: "0.5", Optional: []string{"Node.state_revision",
			"ProvisioningKey.created_revision", "ProvisioningKey.cascade_revision", "SigningKey.created_revision",
			"Authority.created_revision", "RecipientGroup.key_revision"}},
		{Name: "founding-restore", Since: "0.5", Optional: []string{"Restoration.founding",
			"SignedRestoration.statement", "SignedRestoration.by", "SignedRestoration.signature"}},
		{Name: "silent-hint", Since: "0.4", Optional: []string{"Node.silent"}},
		{Name: "leave-after", Since: "0.4",
			Optional: []string{"ProvisioningKey.leave_after", "Node.unconfirmed_until"}},
		{Name: LongAbsence, Since: "0.4", Optional: []string{"Authority.succession"}},
		{Name: "join-tokens", Since: "0.4", Records: []string{"ProvisioningKey.token_rule", "TokenRule.issuer",
			"TokenRule.claims", "TokenRule.keys", "TokenRule.ca", "TokenRule.audience", "TokenClaim.name",
			"TokenClaim.values", "Node.voucher", "Voucher.issuer", "Voucher.subject", "Voucher.token_digest"}},
		{Name: "pending-audit-records", Since: "0.4", Optional: []string{"audit-pending/"}},
		{Name: "receipts", Since: "0.7", Optional: []string{"receipt/"}},
		{Name: "activity", Since: "0.7", Optional: []string{"activity/"}},
		{Name: "webhook-messages", Since: "0.4", Optional: []string{"webhook-message/", "webhook-failure/",
			"WebhookMessage.request_id", "WebhookMessage.group", "WebhookMessage.requester",
			"WebhookMessage.emergency", "WebhookMessage.asked_at", "WebhookFailure.group", "WebhookFailure.reason",
			"WebhookFailure.since", "WebhookFailure.retry_at", "WebhookFailure.checksum"}},
		{Name: FormerNodes, Since: "0.4", Explicit: true, Keys: []string{"former-node/"}},
		{Name: "passive-health", Since: "0.4", Values: map[string]string{"Route.health": "^passive$"}},
		{Name: "percent-paths", Since: "0.5",
			Values: map[string]string{"Route.allow_paths": "^(encoded_percent|non_utf8)$"}},
		{Name: "verify-ca", Since: "0.5", Resources: []string{"Route.upstreams.verify"}},
		{Name: "idle-timeout", Since: "0.5", Resources: []string{"Route.idle_timeout"}},
		{Name: "rate-limits", Since: "0.4", Resources: []string{"Route.rate"}},
		{Name: "replace-after", Since: "0.3", Records: []string{"ProvisioningKey.replace_after"}},
		{Name: "dial-out", Since: "0.3", Records: []string{"Addresses.dial_out"}},
		{Name: Entrance, Since: "0.4", Resources: []string{"Settings.entrance"}},
		{Name: Relay, Since: "0.4"},
		{Name: "private-nodes", Since: "0.3", Records: []string{"ProvisioningKey.private", "Node.private"}},
		{Name: "acme-external-account", Since: "0.3", Resources: []string{"Settings.acme.external_account"}},
		{Name: "temporary-groups", Since: "0.3", Resources: []string{"TemporaryGroup"},
			Keys: []string{"access-request/"}, Records: []string{"AccessRequest.id", "AccessRequest.group",
				"AccessRequest.requester", "AccessRequest.reason", "AccessRequest.duration", "AccessRequest.asked_at",
				"AccessRequest.state", "AccessRequest.approver", "AccessRequest.answered_at", "AccessRequest.ends_at",
				"AccessRequest.withdrawn_by", "AccessRequest.self_approved", "AccessRequest.epoch",
				"AccessRequest.nodes", "AccessPerson.subject", "AccessPerson.email", "AccessPerson.name",
				"ACCESS_REQUEST_STATE_UNSPECIFIED", "ACCESS_REQUEST_STATE_OPEN", "ACCESS_REQUEST_STATE_APPROVED",
				"ACCESS_REQUEST_STATE_REFUSED", "ACCESS_REQUEST_STATE_WITHDRAWN"}},
		{Name: ShorterGrants, Since: "0.4", Optional: []string{"AccessRequest.granted"}},
		{Name: "two-approvers", Since: "0.4", Resources: []string{"TemporaryGroup.approvals"},
			Records: []string{"AccessRequest.first_approval", "AccessApproval.approver", "AccessApproval.at",
				"AccessApproval.duration", "AccessApproval.groups", "AccessApproval.factor_at"}},
		{Name: "request-outcomes", Since: "0.4", Optional: []string{"AccessRequest.refusal_reason",
			"AccessPerson.unverified_email", "WebhookMessage.duration", "WebhookMessage.outcome",
			"WebhookMessage.answered_by", "WebhookMessage.outcome_at"}},
		{Name: OfflineSignIns, Since: "0.5", Optional: []string{"sign-in-cutoff/", "SignInCutoffs.shard",
			"SignInCutoffs.entries", "SignInCutoffs.dropped_until", "SignInCutoffs.incomplete_until",
			"SignInCutoff.name", "SignInCutoff.checked_until", "SignInCutoff.ended"}},
		{Name: "mcp", Since: "0.3", Resources: []string{"Route.mcp"}},
		{Name: Consents, Since: "0.4"},
		{Name: AppHeaders, Since: "0.6"},
		{Name: "mcp-at-root", Since: "0.4", Resources: []string{"Route.mcp.at_root"}},
		{Name: MCPEndpoints, Since: "0.5", Optional: []string{"ManifestEntry.conventional_endpoints"}},
		{Name: "export-history", Since: "0.5",
			Optional: []string{"PastManifest.replaced_by_exports", "ManifestEntry.replaced_by_export"}},
		{Name: "change-reasons", Since: "0.5", Optional: []string{"PastManifest.replaced_because"}},
		{Name: "change-writers", Since: "0.6",
			Optional: []string{"PastManifest.replaced_via", "PastManifest.reapplied"}},
		{Name: "creation-version", Since: "0.5", Optional: []string{"Mesh.created_with"}},
		{Name: "resource-owners", Since: "0.5", Optional: []string{"ManifestEntry.owner"}},
		{Name: "audit-content", Since: "0.3", Resources: []string{"Route.audit.content"}},
		{Name: "after-answer", Since: "0.3", Values: map[string]string{"Route.audit.durable": "^after_answer$"}},
		{Name: "long-lists", Since: "0.3", UsedBy: hasLongLists},
		{Name: "tools-and-accounts", Since: "0.3", UsedBy: readsOperation, Resources: []string{
			"Route.allow.tools", "Route.deny.tools", "Route.allow.accounts", "Route.deny.accounts"}},
		{Name: "access-type", Since: "0.3", Resources: []string{"IdentityProvider.oidc.access_type"}},
		{Name: "signals-client-credentials", Since: "0.3", Resources: []string{
			"IdentityProvider.shared_signals.token_url", "IdentityProvider.shared_signals.client_id",
			"IdentityProvider.shared_signals.client_secret", "IdentityProvider.shared_signals.scope"}},
		{Name: "groups-separator", Since: "0.3",
			Resources: []string{"IdentityProvider.oidc.groups_separator", "IdentityProvider.saml.groups_separator"}},
		{Name: "saml-name-id-format", Since: "0.3", Resources: []string{"IdentityProvider.saml.name_id_format"}},
		{Name: "portal-branding", Since: "0.3", Resources: []string{"Settings.organization", "Route.icon"}},
		{Name: "kubernetes", Since: "0.3", Resources: []string{"Route.kubernetes"}},
		{Name: "kubernetes-proxy-token", Since: "0.4", Resources: []string{"Route.kubernetes.proxy_token"}},
		{Name: "ssh", Since: "0.3", Resources: []string{"Route.ssh", "Route.upstreams.host_key"},
			Values: map[string]string{"Route.upstreams.url": "^ssh:"}, Records: []string{"SIGNING_KEY_KIND_SSH"}},
		{Name: "ssh-ca-rotation", Since: "0.3", Resources: []string{"Settings.ssh_ca_rotation"}},
		{Name: "ssh-refusals", Since: "0.4",
			Resources: []string{"Route.ssh.refuse_sftp", "Route.ssh.shell_needs_terminal"}},
		{Name: "ssh-forwarding", Since: "0.4",
			Resources: []string{"Route.ssh.forward_agent", "Route.ssh.forward_remote"}},
		{Name: "personal-accounts", Since: "0.4", Resources: []string{"Route.ssh.personal_accounts"}},
		{Name: "ssh-fleets", Since: "0.4",
			Resources: []string{"Route.upstreams.server", "Route.allow.servers", "Route.deny.servers"}},
		{Name: "audit-input", Since: "0.4", Resources: []string{"Route.audit.input"}},
		{Name: "postgres", Since: "0.3", Resources: []string{"Route.postgres", "Route.upstreams.plaintext"},
			Values: map[string]string{"Route.upstreams.url": "^postgres:"}},
		{Name: "mysql", Since: "0.4", Resources: []string{"Route.mysql"},
			Values: map[string]string{"Route.upstreams.url": "^mysql:"}},
		{Name: StepUp, Since: "0.4", UsedBy: readsACR, Resources: []string{"Route.allow.acr", "Route.deny.acr",
			"TemporaryGroup.approver_mfa"}},
		{Name: Devices, Since: "0.4", UsedBy: readsDevices, Resources: []string{"DeviceAuthority",
			"Settings.device_url", "Route.allow.devices", "Route.deny.devices"},
			Keys: []string{"revocation/device/", "device-crl/"},
			Records: []string{"REVOCATION_KIND_DEVICE", "DeviceCRL.ca", "DeviceCRL.number", "DeviceCRL.this_update",
				"DeviceCRL.next_update", "DeviceCRL.serials", "DeviceCRL.partitioned"}},
		{Name: "console-emails", Since: "0.6", Values: map[string]string{"Settings.console.viewers": "^email:",
			"Settings.console.operators": "^email:", "Settings.console.owners": "^email:"}},
		{Name: "console-requirements", Since: "0.5",
			Resources: []string{"Settings.console.mfa", "Settings.console.acr", "Settings.console.devices"}},
		{Name: "admin-sessions", Since: "0.5", Resources: []string{"Settings.console.command_line"},
			Values: map[string]string{"Settings.console.viewers": "^service/",
				"Settings.console.operators": "^service/", "Settings.console.owners": "^service/"},
			Keys: []string{"admin-session/"},
			Records: []string{"AdminSession.id", "AdminSession.public_key", "AdminSession.subject",
				"AdminSession.email", "AdminSession.groups", "AdminSession.revision", "AdminSession.created_at",
				"AdminSession.expires_at", "AdminSession.mfa_at", "AdminSession.acr", "AdminSession.device",
				"AdminSession.node_id", "AdminSession.token_rule", "AdminSession.proof_digest",
				"AdminSession.proof_expires_at", "AdminSession.role", "Device.authority", "Device.id", "Device.ca",
				"Device.serial", "Device.until"}},
		{Name: "admin-only-tokens", Since: "0.6", Resources: []string{"Service.tokens.admin_only"}},
		{Name: "device-dns-names", Since: "0.5", Values: map[string]string{"DeviceAuthority.id": "^san_dns$"}},
		{Name: "delta-crls", Since: "0.5", Optional: []string{"DeviceCRL.delta_number",
			"DeviceCRL.delta_this_update", "DeviceCRL.sources", "DeviceCRLSource.crl_urls",
			"DeviceCRLSource.delta_urls", "DeviceCRLSource.expires_at"}},
		{Name: "dex-preset", Since: "0.6", Values: map[string]string{"IdentityProvider.preset": "^dex$"}},
		{Name: ZoneEditors, Since: "0.6", Resources: []string{"Zone.editors"},
			Optional: []string{"AdminSession.zones", "ADMIN_ROLE_EDITOR"}},
		{Name: "mfa-acr", Since: "0.6", Resources: []string{"IdentityProvider.mfa_acr"}},
		{Name: "console-port", Since: "0.6", Resources: []string{"Settings.console.port"}},
		{Name: "always-ask-userinfo", Since: "0.3",
			Resources: []string{"IdentityProvider.oidc.always_ask_userinfo"}},
		{Name: BlockAddress, Since: "0.4", Optional: []string{"Revocation.addresses", "Denial.addresses",
			"BlockedAddress.email", "BlockedAddress.all_providers", "BlockedAddress.spared"}},
		{Name: NameIDDefaults, Since: "0.4", Optional: []string{"meta/name-id-defaults",
			"NameIDDefaults.unspecified", "NameIDDefaults.upgrading", "NameIDDefaults.unknown_before"}},
		{Name: AuditFacts, Since: "0.7"},
		{Name: "operations", Since: "0.7", Optional: []string{"operation/", "Operation.id", "Operation.kind",
			"Operation.by", "Operation.ordered_at", "Operation.ordered_revision", "Operation.reason",
			"Operation.command", "Operation.items", "Operation.done", "Operation.force", "Operation.cascade",
			"Operation.completes", "Operation.unsettled", "Operation.replaces"}},
		{Name: "usernames", Since: "0.8", Resources: []string{"IdentityProvider.username"}},
		{Name: "bare-groups", Since: "0.8", Resources: []string{"Route.assertion.bare_groups"}},
		{Name: "stored-certificates", Since: "0.8", Resources: []string{"Settings.certificates"}},
		{Name: "accept", Since: "0.9", Resources: []string{"Policy.accept", "Service.accept"}},
	}
}
