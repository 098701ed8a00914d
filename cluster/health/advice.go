package health

import (
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Advice describes a kind of warning and how to resolve it.
type Advice struct {
	Title   string // contains %s for the affected node, key, route, region, host or provider
	Meaning string // the impact on users
	Do      string
	Urgent  bool // users are being denied or soon will be, or a node may be stolen
}

// AdviceFor returns the advice for a kind of warning. It returns generic advice for a kind that only a newer
// leader knows.
func AdviceFor(kind iapmeshv1.WarningKind) Advice {
	if a, known := advice[kind]; known {
		return a
	}
	return Advice{Title: "Warning from the leader", Do: "use a newer version of iapmesh to see the details."}
}

// CutOffRemedy is the remedy for nodes that are running but not reporting to the leader.
const CutOffRemedy = "check the firewall, routes and MTU between the cut-off nodes and the control nodes' " +
	"mesh ports. Until then, revoke with a stored profile, which can reach them directly, or stop those nodes"

// AdviceAbout returns the advice for a warning. The text may be more specific than with [AdviceFor], but the
// urgency is the same.
func AdviceAbout(w *iapmeshv1.Warning) Advice {
	a := AdviceFor(w.Kind)
	switch {
	case w.CutOff:
		a.Title, a.Do = "%s is running, but cut off", CutOffRemedy+"."
		a.Meaning = "A cut-off node receives no changes, so it may still serve revoked users."
	case w.Code == diag.WarnProfileInUse, w.Code == diag.WarnProfileCopy:
		a.Title = "The profile of administrator %s needs renewal"
		a.Meaning = "The jobs and people that use an expired profile lose access to the mesh's API."
		a.Do = "renew the profile, and replace all its copies with the renewed file. If it has expired, revoke " +
			"the administrator and issue a new profile."
	case w.Code == diag.WarnAuditExportMissing:
		a.Title = "%s lacks an audit export"
		a.Do = "add the export to audit.export in its node.yaml, then restart it. It then also exports the " +
			"records that it has stored in the meantime."
	case w.Code == diag.WarnAuditExportStalled:
		a.Title = "An audit export on %s has stalled"
		a.Do = "fix the reported problem with the receiver, the network, or audit.export in its node.yaml. The " +
			"waiting records are then sent automatically."
	case w.Code == diag.WarnAccountCheck:
		a.Title = "An account at %s cannot be checked"
		a.Meaning = "Some providers return an error for a deleted account, which does not end its sessions."
		a.Do = "look up the account at the provider. If it still exists, check the provider's log. If it was " +
			"deleted, block it."
	case w.Code == diag.WarnRemovedProxy:
		a.Title = "%s was removed, but is still running"
		a.Meaning = "It cannot reach a control node to learn of its removal, so it may still serve revoked users."
		a.Do = "stop its process or machine, or run the command in the warning."
	case w.Code == diag.WarnRouteNoProxy && w.Kind == iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM:
		a.Title = "Some upstreams of route %s have no proxy"
		a.Meaning = "The route's other upstreams serve its users."
		a.Do = "add a proxy to the region. If every proxy can reach these upstreams, remove their region instead."
	case w.Code == diag.WarnRouteNoProxy:
		a.Do = "start or add a proxy for the route. If every proxy can reach its upstreams, remove their region " +
			"instead."
	case w.Code == diag.WarnRuleForwarder:
		a.Do = "if the sender is your load balancer, add its address to trusted_proxies in Settings."
	case w.Code == diag.WarnDuplicateAddress:
		a.Title = "Nodes in %s advertise the same address"
		a.Meaning = "Connections that are meant for one of these nodes go to another, and fail."
		a.Do = "correct advertise.mesh and advertise.gossip in the node.yaml of the node that does not own the " +
			"address, then restart that node."
	}
	return a
}

// advice holds the advice for each kind of warning.
var advice = map[iapmeshv1.WarningKind]Advice{ // read-only
	iapmeshv1.WarningKind_WARNING_KIND_RESTORATION: {"The mesh was restored from a snapshot",
		"No users are served until the restore is confirmed.",
		"review the list of what the restore would allow again, then confirm it.", true},
	iapmeshv1.WarningKind_WARNING_KIND_KEY_ROTATION: {"The key %s needs to be rotated",
		"The current key works until it expires.",
		"fix the reported problem, such as the secret store's token, or rotate the key manually.", false},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT: {"Audit records are not reaching an aggregator",
		"Nodes buffer the records until they run out of space.",
		"start the aggregator, or free up space on its disk.", false},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_COPIES: {"Audit records on %s are not replicated",
		"Users are not affected. If this disk is lost, so are these records.",
		"start the other aggregator and check its disk and network. If it is permanently lost, replace it.",
		false},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_EXPORT: {"Audit records on %s are not being exported",
		"Users are not affected, but your SIEM is missing audit records.",
		"check audit.export in its node.yaml, and the receiver.", false},
	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_BUCKET: {"%s has a problem with the audit log bucket",
		"Users are not affected. New records are queued on its disk, and searches may fail.",
		"fix the reported problem with the object storage, the credentials, or audit.bucket in its node.yaml.",
		false},
	iapmeshv1.WarningKind_WARNING_KIND_LOST_COMMITS: {"The control nodes have lost changes",
		"Keys, routes or policies may have reverted to an earlier version.",
		"review the lost changes and apply them again.", true},
	iapmeshv1.WarningKind_WARNING_KIND_COPY: {"Two machines are " +
		"running as %s", "Only the first machine serves users.",
		"find out who started the second machine.", true},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_BEHIND: {"%s is not applying changes",
		"It may still serve revoked users.", "check its log, then restart it.", true},
	iapmeshv1.WarningKind_WARNING_KIND_CLOCK: {"The clock on %s is wrong", "This node denies access to users.",
		"fix NTP on that machine.", true},
	iapmeshv1.WarningKind_WARNING_KIND_RETURNED_NODES: {"Nodes have returned after a long absence",
		"They are serving users again.", "find out who started them.", false},
	iapmeshv1.WarningKind_WARNING_KIND_ENGINE: {"The mesh is migrating to another storage engine",
		"Users are not affected, but the control plane is read-only.", "finish the migration.", false},
	iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER: {"The identity provider %s has a problem",
		"Users may be unable to sign in or stay signed in.",
		"check that the provider is up and that the control nodes can reach it.", false},
	iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM: {"The application %s is failing",
		"If its route has no other upstream, users get an error page.",
		"fix the reported problem in the application, or in the route's upstreams or health field. If the " +
			"upstream is a node, check the network path to it.", false},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE: {"Cannot obtain a certificate for %s",
		"Without a valid certificate, browsers refuse to connect to this host.",
		"check that the CA can reach the host, or its DNS records.", false},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_FILE: {"A certificate for %s is not valid",
		"Connections that depend on it fail, or browsers show a warning instead of the page.",
		"replace the certificate in the reported file, resource or secret.", true},
	iapmeshv1.WarningKind_WARNING_KIND_RESTART: {"%s may not survive a restart",
		"It works until it stops. A reboot or a package upgrade restarts it.",
		"fix the reported problem. For details, run iapmesh check --config on that node, as the node's user.",
		false},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_PROBLEM: {"%s cannot use the mesh state",
		"This node denies access to users.",
		"fix its disk if a disk problem is reported, upgrade it if it is older than the other nodes, or " +
			"check its log.", true},
	iapmeshv1.WarningKind_WARNING_KIND_UNRECOGNIZED: {"%s reports a warning that the leader does not recognize",
		"The message comes from the node, which may be running a newer release.",
		"check the node's log, and upgrade the control nodes if they are older.", false},
	iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN: {"No proxy in %s is working",
		"Users routed to this region may get no response.",
		"start the region's proxies, or fix its network. Until then, remove the region from DNS.", true},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN: {"%s is not responding", "The other nodes take over its work.",
		"restart the node. If its machine is permanently lost, remove the node.", false},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED: {"Other nodes cannot reach %s",
		"It may miss changes and may be unable to take over as leader.",
		"check that other nodes can connect to its mesh address.", false},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED: {"%s is quarantined", "The other nodes take " +
		"over its work.",
		"inspect its machine, then release or revoke the node.", false},
	iapmeshv1.WarningKind_WARNING_KIND_LINK: {"The link between %s is broken",
		"The nodes are running, and the applications are not at fault.",
		"check the firewalls, routes, peering and MTU between the regions' mesh ports.", false},
	iapmeshv1.WarningKind_WARNING_KIND_DIAL_OUT: {"%s cannot connect to some nodes",
		"Those nodes cannot forward requests through this proxy.",
		"allow outbound connections to those nodes' mesh addresses in its firewall.", false},
	iapmeshv1.WarningKind_WARNING_KIND_ETCD: {"etcd has a problem",
		"If etcd loses quorum or fills up, the control plane becomes read-only.",
		"start the members that are down, and enable compaction; see docs/runbooks/etcd.md.", false},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_MISSING: {"There is no valid certificate for %s",
		"Users see a browser warning instead of the page.",
		"store a certificate for the host and add it to certificates in Settings, add acme to Settings, or " +
			"add a file to tls.certificates in node.yaml.", true},
	iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_EXPIRES: {"The certificate for %s expires soon",
		"When it expires, connections that depend on it will fail.",
		"replace the certificate in the reported file, resource or secret. With ACME, check that the CA can " +
			"reach the host.", false},
	iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN: {"Sign-ins with %s keep failing",
		"Signed-in users keep their access until their sessions end.",
		"fix the reported problem. To store a new client secret: " + phrase.SetSecret("NAME"), true},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_ROLE: {"%s is not an aggregator yet",
		"The role needs both an owner's grant and an entry in node.yaml.", "complete the missing step.", false},
	iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL: {"Someone used break-glass access to %s",
		"No one else approved it.", "review their reason. If it was not an emergency, delete " +
			"the membership.", true},
	iapmeshv1.WarningKind_WARNING_KIND_SSH_CA: {"SSH servers need the new CA for %s",
		"Once the new CA starts signing, logins fail on servers that still have the old CA file.",
		"install the new CA file on every server behind these routes, if you have not already.", false},
	iapmeshv1.WarningKind_WARNING_KIND_RULE: {"Check the rules for %s",
		"Users may be granted or denied access unintentionally.",
		"correct the reported rule and apply it.", false},
	iapmeshv1.WarningKind_WARNING_KIND_UNSAFE_RULE: {"%s has an unsafe rule",
		"The rule admits the wrong callers, or is closed to callers who may need it.",
		"make the edit that the warning gives, and apply it.", true},
	iapmeshv1.WarningKind_WARNING_KIND_WEBHOOK: {"The webhook for the temporary group %s is failing",
		"Approvers are not notified of requests, but can still see them in the portal.",
		"fix the reported problem, then send a test message. To store a new URL: " + phrase.SetSecret("NAME"),
		false},
	iapmeshv1.WarningKind_WARNING_KIND_DEVICE_CRL: {"The CRL for device authority %s is not up to date",
		"While the CRL is missing or expired, all new device checks fail. Existing sessions continue, even on " +
			"devices that the CA has since revoked.",
		"fix the reported problem with the CA, its web server, or crl_url. Revoke lost devices with iapmesh " +
			"revoke device.", true},
	iapmeshv1.WarningKind_WARNING_KIND_USER_IDS: {"User IDs from %s may have changed",
		"A blocked or denied user may regain access.",
		"check the reported accounts, and block or deny their current IDs.", false},
	iapmeshv1.WarningKind_WARNING_KIND_OWNER_RECOVERED: {"An owner was created on a control node",
		"An owner can change everything.", "find out who created the owner.", true},
	iapmeshv1.WarningKind_WARNING_KIND_RESTORATION_REFUSED: {"%s is not following the restored mesh",
		"It receives no changes or revocations.",
		"follow the instructions in the warning, or stop the node.", true},
	iapmeshv1.WarningKind_WARNING_KIND_ROUTE: {"The route %s cannot be served", "Its users get an error page.",
		"fix the reported problem.", true},

	iapmeshv1.WarningKind_WARNING_KIND_USER_PORT: {"The HTTPS listener on %s is unreachable",
		"Users routed to this node get no response.",
		"open the port in the firewall, including to the other nodes, or correct advertise.proxy.", false},

	iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM_LOGIN: {"The mesh cannot log in to the server behind %s",
		"Its users get an error.",
		"fix the reported problem on the server or in the route.", true},

	iapmeshv1.WarningKind_WARNING_KIND_NO_GROUPS: {"Sign-ins with %s have no groups",
		"Group-based rules allow no one.",
		"configure the provider to send groups, or correct the reported field. Then sign in again.", true},
	iapmeshv1.WarningKind_WARNING_KIND_GOSSIP: {"Gossip does not reach all nodes in %s",
		"Users are not affected.",
		"set listen.gossip on each node, and open that port for TCP and UDP.", false},
	iapmeshv1.WarningKind_WARNING_KIND_DISK: {"The disk on %s will soon be full",
		"When it is full, the node rejects user requests or stops accepting " +
			"audit records.", "free up space, or expand the disk.", false},
	iapmeshv1.WarningKind_WARNING_KIND_NO_LEADER: {"%s cannot reach a leader",
		"Proxies keep serving until max_staleness, but changes need a leader.",
		"start the control nodes that are down, and check the network between them.", true},
	iapmeshv1.WarningKind_WARNING_KIND_OUTBOX: {"The outbox on %s is full",
		"The proxy refuses new sign-ins. Existing sessions and sign-outs work.",
		"if the warning persists, check the proxy's log to see why the leader is not accepting the entries.", true},
	iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY: {"The key %s needs attention",
		"Without a valid key, new machines cannot join and services cannot call applications.",
		"follow the instructions in the warning, and store any new key where machines read it.", false},
	iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE: {"The profile of the last owner, %s, needs renewal",
		"Without it, nobody can administer the mesh.",
		"renew the profile. If it has expired, recover an owner on a control node.", false},
	iapmeshv1.WarningKind_WARNING_KIND_NODE_SILENT: {"%s will soon be considered gone",
		"Until then, it reconnects automatically when it starts.", "start it before then, or remove it.", false},

	iapmeshv1.WarningKind_WARNING_KIND_UNFINISHED: {"A revocation or rotation is unfinished",
		"Some of the nodes, keys or memberships that it covers are unchanged.",
		"fix the cause that the warning names. If the warning stays, run its command.", true},

	iapmeshv1.WarningKind_WARNING_KIND_CLOCK_STEP: {"The clock on %s has jumped",
		"Deletions and rotations that depend on the new time wait until it " +
			"is confirmed.", "check NTP on its machine.", false},

	iapmeshv1.WarningKind_WARNING_KIND_AUDIT_DAMAGE: {"Audit records on %s are damaged or lost",
		"Users are not affected. Searches may miss these records.",
		"start the other aggregators, restore the file from a backup, or accept the loss.", false},
}
