package warn

import (
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// kind is everything that iapmesh knows about one kind of warning.
type kind struct {
	title, meaning, do string // see Advice
	urgent             bool
	subject            func(name string) string // turns a bare name into a reference; may be nil
	claim              Claim                    // what a node may report
	command            string                   // the command that the leader adds to a node's report
	codes              map[string]cause
}

// cause describes one code of a kind. Its texts replace the kind's texts, unless they are empty.
type cause struct {
	title, meaning, do string
	reportable         bool // a node may use the code
}

func temporaryGroupRef(name string) string { return diag.Group.Ref(identity.TemporaryPrefix + name) }

var profileRenewal = cause{ // read-only
	title:   "The profile of administrator %s needs renewal",
	meaning: "The jobs and people that use an expired profile lose access to the mesh's API.",
	do: "renew the profile, and replace all its copies with the renewed file. If it has expired, revoke the " +
		"administrator and issue a new profile.",
}

var kinds = map[iapmeshv1.WarningKind]kind{ // read-only
	iapmeshv1.WarningKind_WARNING_KIND_RESTORATION: {
		title:   "The mesh was restored from a snapshot",
		meaning: "No users are served until the restore is confirmed.",
		do:      "review the list of what the restore would allow again, then confirm it.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_KEY_ROTATION: {
		title:   "The key %s needs to be rotated",
		meaning: "The current key works until it expires.",
		do:      "fix the reported problem, such as the secret store's token, or rotate the key manually.",
		subject: diag.Key.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT: {
		title:   "Audit records are not reaching an aggregator",
		meaning: "Nodes buffer the records until they run out of space.",
		do:      "start the aggregator, or free up space on its disk.",
		claim:   AboutItself,
	},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_COPIES: {
		title:   "Audit records on %s are not replicated",
		meaning: "Users are not affected. If this disk is lost, so are these records.",
		do: "start the other aggregator and check its disk and network. If it is permanently " +
			"lost, replace it.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_EXPORT: {
		title:   "Audit records on %s are not being exported",
		meaning: "Users are not affected, but your SIEM is missing audit records.",
		do:      "check audit.export in its node.yaml, and the receiver.",
		codes: map[string]cause{
			diag.WarnAuditExportMissing: {
				title: "%s lacks an audit export",
				do: "add the export to audit.export in its node.yaml, then restart it. It then also exports the " +
					"records that it has stored in the meantime.",
			},
			diag.WarnAuditExportStalled: {
				title: "An audit export on %s has stalled",
				do: "fix the reported problem with the receiver, the network, or audit.export in its node.yaml. The " +
					"waiting records are then sent automatically.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_BUCKET: {
		title:   "%s has a problem with the audit log bucket",
		meaning: "Users are not affected. New records are queued on its disk, and searches may fail.",
		do: "fix the reported problem with the object storage, the credentials, or audit.bucket in its " +
			"node.yaml.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_LOST_COMMITS: {
		title:   "The control nodes have lost changes",
		meaning: "Keys, routes or policies may have reverted to an earlier version.",
		do:      "review the lost changes and apply them again.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_COPY: {
		title:   "Two machines are running as %s",
		meaning: "Only the first machine serves users.",
		do:      "find out who started the second machine.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_BEHIND: {
		title:   "%s is not applying changes",
		meaning: "It may still serve revoked users.",
		do:      "check its log, then restart it.",
		urgent:  true,
		codes: map[string]cause{
			diag.WarnRemovedProxy: {
				title:   "%s was removed, but is still running",
				meaning: "It cannot reach a control node to learn of its removal, so it may still serve revoked users.",
				do:      "stop its process or machine, or run the command in the warning.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_CLOCK: {
		title:   "The clock on %s is wrong",
		meaning: "This node denies access to users.",
		do:      "fix NTP on that machine.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_RETURNED_NODES: {
		title:   "Nodes have returned after a long absence",
		meaning: "They are serving users again.",
		do:      "find out who started them.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_ENGINE: {
		title:   "The mesh is migrating to another storage engine",
		meaning: "Users are not affected, but the control plane is read-only.",
		do:      "finish the migration.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER: {
		title:   "The identity provider %s has a problem",
		meaning: "Users may be unable to sign in or stay signed in.",
		do:      "check that the provider is up and that the control nodes can reach it.",
		subject: diag.IdentityProvider.Ref,
		codes: map[string]cause{
			diag.WarnAccountCheck: {
				title:   "An account at %s cannot be checked",
				meaning: "Some providers return an error for a deleted account, which does not end its sessions.",
				do: "look up the account at the provider. If it still exists, check the provider's log. If it was " +
					"deleted, block it.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM: {
		title:   "The application %s is failing",
		meaning: "If its route has no other upstream, users get an error page.",
		do: "fix the reported problem in the application, or in the route's upstreams or health field. If the " +
			"upstream is a node, check the network path to it.",
		subject: diag.Route.Ref,
		claim:   AboutRoute,
		command: "iapmesh doctor",
		codes: map[string]cause{
			diag.WarnUpstreamOverloaded: {reportable: true},
			diag.WarnRouteNoProxy: {
				title:   "Some upstreams of route %s have no proxy",
				meaning: "The route's other upstreams serve its users.",
				do: "add a proxy to the region. If every proxy can reach these upstreams, remove " +
					"their region instead.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE: {
		title:   "Cannot obtain a certificate for %s",
		meaning: "Without a valid certificate, browsers refuse to connect to this host.",
		do:      "check that the CA can reach the host, or its DNS records.",
		subject: diag.Host.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_FILE: {
		title:   "A certificate for %s is not valid",
		meaning: "Connections that depend on it fail, or browsers show a warning instead of the page.",
		do:      "replace the certificate in the reported file, resource or secret.",
		urgent:  true,
		claim:   AboutOwnCertificate,
	},
	iapmeshv1.WarningKind_WARNING_KIND_RESTART: {
		title:   "%s may not survive a restart",
		meaning: "It works until it stops. A reboot or a package upgrade restarts it.",
		do: "fix the reported problem. For details, run iapmesh check --config on that node, as " +
			"the node's user.",
		claim: AboutItself,
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_PROBLEM: {
		title:   "%s cannot use the mesh state",
		meaning: "This node denies access to users.",
		do: "fix its disk if a disk problem is reported, upgrade it if it is older than the other nodes, or " +
			"check its log.",
		urgent: true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_UNRECOGNIZED: {
		title:   "%s reports a warning that the leader does not recognize",
		meaning: "The message comes from the node, which may be running a newer release.",
		do:      "check the node's log, and upgrade the control nodes if they are older.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN: {
		title:   "No proxy in %s is working",
		meaning: "Users routed to this region may get no response.",
		do:      "start the region's proxies, or fix its network. Until then, remove the region from DNS.",
		urgent:  true,
		subject: diag.Region.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN: {
		title:   "%s is not responding",
		meaning: "The other nodes take over its work.",
		do:      "restart the node. If its machine is permanently lost, remove the node.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED: {
		title:   "Other nodes cannot reach %s",
		meaning: "It may miss changes and may be unable to take over as leader.",
		do:      "check that other nodes can connect to its mesh address.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED: {
		title:   "%s is quarantined",
		meaning: "The other nodes take over its work.",
		do:      "inspect its machine, then release or revoke the node.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_LINK: {
		title:   "The link between %s is broken",
		meaning: "The nodes are running, and the applications are not at fault.",
		do:      "check the firewalls, routes, peering and MTU between the regions' mesh ports.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_DIAL_OUT: {
		title:   "%s cannot connect to some nodes",
		meaning: "Those nodes cannot forward requests through this proxy.",
		do:      "allow outbound connections to those nodes' mesh addresses in its firewall.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_ETCD: {
		title:   "etcd has a problem",
		meaning: "If etcd loses quorum or fills up, the control plane becomes read-only.",
		do:      "start the members that are down, and enable compaction; see docs/runbooks/etcd.md.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_MISSING: {
		title:   "There is no valid certificate for %s",
		meaning: "Users see a browser warning instead of the page.",
		do: "store a certificate for the host and add it to certificates in Settings, add acme to Settings, or " +
			"add a file to tls.certificates in node.yaml.",
		urgent:  true,
		subject: diag.Host.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_EXPIRES: {
		title:   "The certificate for %s expires soon",
		meaning: "When it expires, connections that depend on it will fail.",
		do: "replace the certificate in the reported file, resource or secret. With ACME, check that the CA can " +
			"reach the host.",
		subject: diag.Host.Ref,
		claim:   AboutOwnCertificate,
	},
	iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN: {
		title:   "Sign-ins with %s keep failing",
		meaning: "Signed-in users keep their access until their sessions end.",
		do: "fix the reported problem. To store a new client secret: " +
			phrase.SetSecret("NAME"),
		urgent:  true,
		subject: diag.IdentityProvider.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_ROLE: {
		title:   "%s is not an aggregator yet",
		meaning: "The role needs both an owner's grant and an entry in node.yaml.",
		do:      "complete the missing step.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL: {
		title:   "Someone used break-glass access to %s",
		meaning: "No one else approved it.",
		do:      "review their reason. If it was not an emergency, delete the membership.",
		urgent:  true,
		subject: temporaryGroupRef,
	},
	iapmeshv1.WarningKind_WARNING_KIND_SSH_CA: {
		title:   "SSH servers need the new CA for %s",
		meaning: "Once the new CA starts signing, logins fail on servers that still have the old CA file.",
		do:      "install the new CA file on every server behind these routes, if you have not already.",
		subject: diag.Region.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_RULE: {
		title:   "Check the rules for %s",
		meaning: "Users may be granted or denied access unintentionally.",
		do:      "correct the reported rule and apply it.",
		claim:   AboutRulesOfRoute,
		codes: map[string]cause{
			diag.WarnRuleForwarder: {
				reportable: true,
				do:         "if the sender is your load balancer, add its address to trusted_proxies in Settings.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_UNSAFE_RULE: {
		title:   "%s has an unsafe rule",
		meaning: "The rule admits the wrong callers, or is closed to callers who may need it.",
		do:      "make the edit that the warning gives, and apply it.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_WEBHOOK: {
		title:   "The webhook for the temporary group %s is failing",
		meaning: "Approvers are not notified of requests, but can still see them in the portal.",
		do: "fix the reported problem, then send a test message. To store a new URL: " +
			phrase.SetSecret("NAME"),
		subject: temporaryGroupRef,
	},
	iapmeshv1.WarningKind_WARNING_KIND_DEVICE_CRL: {
		title: "The CRL for device authority %s is not up to date",
		meaning: "While the CRL is missing or expired, all new device checks fail. Existing sessions continue, " +
			"even on devices that the CA has since revoked.",
		do: "fix the reported problem with the CA, its web server, or crl_url. Revoke lost devices with iapmesh " +
			"revoke device.",
		urgent:  true,
		subject: diag.Resource("DeviceAuthority").Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_USER_IDS: {
		title:   "User IDs from %s may have changed",
		meaning: "A blocked or denied user may regain access.",
		do:      "check the reported accounts, and block or deny their current IDs.",
		subject: diag.IdentityProvider.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_OWNER_RECOVERED: {
		title:   "An owner was created on a control node",
		meaning: "An owner can change everything.",
		do:      "find out who created the owner.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_RESTORATION_REFUSED: {
		title:   "%s is not following the restored mesh",
		meaning: "It receives no changes or revocations.",
		do:      "follow the instructions in the warning, or stop the node.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_ROUTE: {
		title:   "The route %s cannot be served",
		meaning: "Its users get an error page.",
		do:      "fix the reported problem.",
		urgent:  true,
		subject: diag.Route.Ref,
		claim:   AboutRoute,
		codes: map[string]cause{
			diag.WarnRouteAudit:  {reportable: true},
			diag.WarnRouteLoop:   {reportable: true},
			diag.WarnRouteSecret: {reportable: true},
			diag.WarnRouteNoProxy: {
				do: "start or add a proxy for the route. If every proxy can reach its upstreams, remove their region " +
					"instead.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_USER_PORT: {
		title:   "The HTTPS listener on %s is unreachable",
		meaning: "Users routed to this node get no response.",
		do:      "open the port in the firewall, including to the other nodes, or correct advertise.proxy.",
		claim:   AboutProxy,
		command: "iapmesh doctor",
	},
	iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM_LOGIN: {
		title:   "The mesh cannot log in to the server behind %s",
		meaning: "Its users get an error.",
		do:      "fix the reported problem on the server or in the route.",
		urgent:  true,
		subject: diag.Route.Ref,
		claim:   AboutRoute,
		command: "iapmesh doctor",
	},
	iapmeshv1.WarningKind_WARNING_KIND_NO_GROUPS: {
		title:   "Sign-ins with %s have no groups",
		meaning: "Group-based rules allow no one.",
		do:      "configure the provider to send groups, or correct the reported field. Then sign in again.",
		urgent:  true,
		subject: diag.IdentityProvider.Ref,
	},
	iapmeshv1.WarningKind_WARNING_KIND_GOSSIP: {
		title:   "Gossip does not reach all nodes in %s",
		meaning: "Users are not affected.",
		do:      "set listen.gossip on each node, and open that port for TCP and UDP.",
		subject: diag.Region.Ref,
		codes: map[string]cause{
			diag.WarnDuplicateAddress: {
				title:   "Nodes in %s advertise the same address",
				meaning: "Connections that are meant for one of these nodes go to another, and fail.",
				do: "correct advertise.mesh and advertise.gossip in the node.yaml of the node that does not own the " +
					"address, then restart that node.",
			},
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_DISK: {
		title:   "The disk on %s will soon be full",
		meaning: "When it is full, the node rejects user requests or stops accepting audit records.",
		do:      "free up space, or expand the disk.",
		claim:   AboutItself,
	},
	iapmeshv1.WarningKind_WARNING_KIND_NO_LEADER: {
		title:   "%s cannot reach a leader",
		meaning: "Proxies keep serving until max_staleness, but changes need a leader.",
		do:      "start the control nodes that are down, and check the network between them.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_OUTBOX: {
		title:   "The outbox on %s is full",
		meaning: "The proxy refuses new sign-ins. Existing sessions and sign-outs work.",
		do: "if the warning persists, check the proxy's log to see why the leader is not " +
			"accepting the entries.",
		urgent: true,
		claim:  AboutItself,
	},
	iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY: {
		title:   "The key %s needs attention",
		meaning: "Without a valid key, new machines cannot join and services cannot call applications.",
		do:      "follow the instructions in the warning, and store any new key where machines read it.",
		subject: diag.Key.Ref,
		claim:   AboutJoinKey,
	},
	iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE: {
		title:   "The profile of the last owner, %s, needs renewal",
		meaning: "Without it, nobody can administer the mesh.",
		do:      "renew the profile. If it has expired, recover an owner on a control node.",
		subject: diag.Admin.Ref,
		codes: map[string]cause{
			diag.WarnProfileInUse: profileRenewal,
			diag.WarnProfileCopy:  profileRenewal,
		},
	},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_SILENT: {
		title:   "%s will soon be considered gone",
		meaning: "Until then, it reconnects automatically when it starts.",
		do:      "start it before then, or remove it.",
	},
	iapmeshv1.WarningKind_WARNING_KIND_UNFINISHED: {
		title:   "A revocation or rotation is unfinished",
		meaning: "Some of the nodes, keys or memberships that it covers are unchanged.",
		do:      "fix the cause that the warning names. If the warning stays, run its command.",
		urgent:  true,
	},
	iapmeshv1.WarningKind_WARNING_KIND_CLOCK_STEP: {
		title:   "The clock on %s has jumped",
		meaning: "Deletions and rotations that depend on the new time wait until it is confirmed.",
		do:      "check NTP on its machine.",
		claim:   AboutItself,
	},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_DAMAGE: {
		title:   "Audit records on %s are damaged or lost",
		meaning: "Users are not affected. Searches may miss these records.",
		do:      "start the other aggregators, restore the file from a backup, or accept the loss.",
		claim:   AboutItself,
		command: "iapmesh verify audit",
	},
}
