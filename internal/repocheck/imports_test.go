package repocheck_test

// What nearly everything uses.
const (
	atomicfile = "internal/atomicfile"
	fault      = "internal/fault"
	proto      = "proto/iapmesh/v1"
)

// mayImport lists the packages of this module that each package may import directly, in addition to anyFrom.
// It is stricter than the layers of docs/architecture.md, so that each new dependency is a decision. A package
// without a row fails. "x/..." stands for x and everything below it.
var mayImport = withConsoleRows(map[string][]string{
	// Layer: base.
	"internal/atomicfile":       {fault},
	"internal/clock":            {atomicfile},
	"internal/confighistory":    {fault, proto},
	"internal/credential":       {fault},
	"internal/derive":           {},
	"internal/diag":             {fault},
	"internal/diag/finding":     {proto},
	"internal/diag/legacy":      {fault, proto},
	"internal/diag/sideeffect":  {},
	"internal/diag/warn":        {"internal/identity", proto},
	"internal/fallback":         {},
	"internal/fault":            {},
	"internal/feature":          {fault},
	"internal/fetch":            {fault},
	"internal/fileaccess":       {},
	"internal/fileformat":       {fault},
	"internal/identity":         {fault},
	"internal/keypair":          {fault},
	"internal/system/proclimit": {},
	"internal/ratelimit":        {},
	"internal/receiver":         {"internal/credential", fault},
	"internal/release/compat":   {"internal/text/strictyaml", fault},
	"internal/text/joincommand": {},
	"internal/rendezvous":       {},
	"internal/revision":         {fault},
	"internal/rpc":              {},
	"internal/system":           {},
	"internal/text/lazy":        {},
	"internal/text/names":       {fault},
	"internal/text/phrase":      {},
	"internal/text/spelling":    {fault},
	"internal/text/strictyaml":  {fault},
	"internal/text/units":       {fault},
	"internal/text/usertext":    {fault},
	"internal/token/claimrule":  {},
	"internal/token/jwks":       {"internal/fetch", fault},
	"internal/tunnel":           {},
	"internal/version":          {},
	"internal/wait":             {},
	"internal/wire/mysqlwire":   {},
	"internal/wire/pgwire":      {},
	"internal/wire/scheme":      {},
	"internal/wire/wsframe":     {},
	"proto/iapmesh/v1":          {},

	// Layer: domain.
	"audit":   {fault},
	"keyring": {"internal/identity", "internal/token/claimrule", fault},
	"policy":  {"internal/identity", "internal/text/strictyaml", fault},

	// Layer: infrastructure.
	"audit/collect": {
		"internal/auditlog/ship", "internal/auditlog/verify",
		"audit", "audit/internal/index", "audit/internal/objects", "audit/internal/pack", "audit/spool",
		"keyring", atomicfile, fault, proto,
	},
	"internal/auditlog/ship":   {"audit", "audit/spool", fault, proto},
	"internal/auditlog/verify": {"audit", "keyring", atomicfile, fault, proto},
	"audit/export": {
		"audit", "audit/collect", "internal/credential", "internal/fetch", "internal/receiver", atomicfile,
		fault,
	},
	"audit/internal/index": {},
	"audit/internal/objects": {
		"internal/credential", "internal/fetch", "internal/receiver", atomicfile, fault,
	},
	"audit/internal/pack": {"audit"},
	"audit/spool":         {"audit", "internal/ratelimit", atomicfile, fault},
	"client":              {"internal/profile", fault, proto},
	"cluster/enroll": {
		"cluster/leaderclient", "cluster/peer", "internal/ratelimit", "keyring", fault, proto,
	},
	"cluster/etcdstore":    {"cluster/statemap", "cluster/store", atomicfile, fault},
	"cluster/gossip":       {fault, proto},
	"cluster/leaderclient": {"cluster/peer", "keyring", fault, proto},
	"cluster/peer":         {"internal/ratelimit", "keyring", fault},
	"cluster/raftstore":    {"cluster/statemap", "cluster/store", atomicfile, fault},
	"cluster/replica":      {"cluster/statemap", "cluster/store", atomicfile, fault, proto},
	"cluster/statemap":     {"cluster/store", fault},
	"cluster/store":        {fault},
	"internal/action":      {"audit"},
	"internal/health":      {"keyring", proto},
	"internal/keyname":     {"keyring", fault},
	"internal/profile": {
		"cluster/leaderclient", "cluster/peer", "internal/credential", atomicfile, fault, proto,
	},
	"internal/token/jointoken": {
		"internal/fetch", "internal/token/claimrule", "internal/token/jwks", "keyring", fault,
	},
	"keyring/kms":  {fault},
	"keyring/seal": {"internal/credential", "keyring", atomicfile, fault},

	// Layer: view.
	"node/resource": {
		"internal/identity", "internal/text/strictyaml", "internal/token/claimrule", "policy", fault,
	},
	"node/state": {"cluster/store", "internal/identity", "keyring", "node/resource", fault, proto},

	// Layer: services.
	"internal/identity/blockaddr":   {"internal/identity", proto},
	"internal/identity/devicelist":  {"internal/identity", proto},
	"internal/auditread":            {"audit", fault, proto},
	"internal/auditread/recordings": {"audit", "node/access", proto},
	"internal/auditread/replay":     {"audit", "internal/auditread/transcript"},
	"internal/auditread/transcript": {"audit", fault, proto},
	"internal/backup": {
		"audit", "audit/collect", "internal/auditread", "internal/identity", "internal/keyname", "internal/profile",
		"internal/snapshotfile", "keyring", "node/state", fault, proto,
	},
	"internal/nat/entrance": {"cluster/peer", "internal/ratelimit", "keyring", fault},
	"internal/nat/reverse": {
		"cluster/peer", "internal/nat/entrance", "keyring", "node/resource", "node/state", fault,
	},
	"internal/release/migrate": {
		"cluster/store", "keyring", "keyring/seal", "node/resource", "node/state", "policy", atomicfile, fault,
		proto,
	},
	"internal/snapshotfile": {
		"cluster/store", "internal/release/migrate", "keyring", "keyring/seal", atomicfile, fault,
	},
	"internal/target": {"internal/identity", "node/resource", "policy", fault},
	"node/access": {
		"node/internal/impact",
		"audit", "internal/auditread", "internal/health", "internal/identity", "internal/target", "keyring",
		"node/internal/directory", "node/resource", "node/signins", "node/state", "policy", fault, proto,
	},
	"node/acme": {
		"cluster/store", "internal/credential", "keyring", "node/resource", "node/state", fault, proto,
	},
	"node/assertion": {
		"internal/identity", "keyring", "keyring/seal", "node/internal/tokencache", "node/resource",
		"node/state", fault,
	},
	"node/internal/privatekeys": {},
	"node/internal/configedit": {
		"internal/text/strictyaml", "node/internal/privatekeys", "node/resource", "policy", fault,
	},
	"node/control": {
		"node/saml", "policy",
		"node/internal/impact",
		"node/internal/notice",
		"node/internal/privatekeys",
		"node/internal/changelog",
		"node/internal/expiry",
		"audit", "cluster/peer", "cluster/store", "internal/action", "internal/identity", "internal/ratelimit",
		"keyring", "keyring/seal", "node/control/provision", "node/control/restore", "node/control/rollout",
		"node/control/secrets", "node/control/txn", "node/internal/devicecrl", "node/internal/quietlog",
		"node/internal/report", "node/internal/userids", "node/internal/webhook", "node/resource", "node/state",
		fault, proto,
		"node/internal/stalegroups",
	},
	"node/control/provision": {
		"node/internal/adminsession",
		"audit", "cluster/store", "internal/action", "internal/identity", "internal/keyname",
		"internal/ratelimit", "internal/token/jointoken", "keyring", "node/control/rollout",
		"node/control/secrets", "node/control/txn", "node/internal/offline", "node/internal/sshca",
		"node/resource", "node/state", fault, proto,
	},
	"node/control/restore": {
		"internal/keyname", "node/internal/changelog",
		"cluster/store", "internal/action", "internal/release/migrate", "internal/snapshotfile", "keyring",
		"keyring/seal", "node/control/rollout", "node/control/secrets", "node/control/txn", "node/state", fault,
		proto,
	},
	"node/control/rollout": {
		"node/internal/expiry",
		"audit", "internal/action", "internal/health", "internal/version", "keyring", "node/control/txn",
		"node/internal/sshca", "node/resource", "node/state", fault, proto,
	},
	"node/control/secrets": {
		"internal/action", "keyring", "keyring/seal", "node/control/rollout", "node/control/txn",
		"node/internal/grace", "node/internal/sshca", "node/resource", "node/saml", "node/state", fault, proto,
	},
	"node/control/txn": {
		"node/internal/optional",
		"audit", "cluster/store", "internal/action", "keyring", "node/internal/offline", "node/resource",
		"node/state", fault, proto,
	},
	"node/denial": {
		"cluster/leaderclient", "internal/ratelimit", "keyring", "node/identity", "node/state", fault, proto,
	},
	"node/identity": {
		"cluster/leaderclient", "cluster/peer", "keyring", "keyring/seal", atomicfile, fault,
	},
	"node/internal/batch":      {},
	"node/internal/clientaddr": {"keyring", "node/resource", proto},
	"node/internal/changelog": {
		"internal/confighistory", "internal/identity",
		"cluster/store", "node/internal/optional", "node/resource", "node/state", fault, proto,
	},
	"node/internal/connections": {
		"node/internal/fanout",
		"audit", "internal/action", "internal/health", "keyring", "node/control/txn", "node/state", fault,
		proto,
	},
	"node/internal/cookies":      {},
	"node/internal/denialfanout": {"internal/health", "keyring", proto},
	"node/internal/devicecrl": {
		"internal/action", "internal/fetch", "internal/identity", "node/control/txn", "node/internal/quietlog",
		"node/resource", "node/state", fault, proto,
	},
	"node/internal/directory": {"cluster/store", "node/internal/ranked", fault, proto},
	"node/internal/diskspace": {atomicfile},
	"node/internal/diskwatch": {fault},
	"node/internal/doctor": {
		"node/internal/fanout",
		"node/internal/notice",
		"node/internal/clientaddr",
		"internal/health", "internal/token/jointoken", "keyring", "node/assertion",
		"node/internal/gateway/probe", "node/internal/healthcheck", "node/proxy", "node/resource", "node/state",
		"node/upstream", fault, proto,
	},
	"node/internal/drain": {},
	"node/internal/expiry": {
		"internal/health", "keyring", "node/resource", "node/saml", "node/state", proto,
	},
	"node/internal/fanout": {"keyring", fault},
	"node/internal/gate": {
		"node/internal/public",
		"audit", "audit/spool", "internal/identity", "internal/ratelimit", "internal/target", "keyring",
		"node/resource", "node/service", "node/session", "node/state", "policy", fault, proto,
		"node/internal/stalegroups",
	},
	"node/internal/cachecontrol": {},
	"node/internal/public":       {"internal/identity", "node/resource", "policy"},
	"node/internal/impact": {
		"internal/identity", "keyring", "node/internal/adminsession", "node/resource", proto,
	},
	"node/internal/notice": {
		"internal/identity", "internal/token/claimrule", "keyring", "node/internal/cachecontrol",
		"node/internal/public", "node/resource", "policy",
	},
	"node/internal/gateway": {
		"node/internal/gate", "node/internal/gateway/probe", "node/resource", "policy",
	},
	"node/internal/gateway/kubernetes": {
		"internal/identity", "node/internal/gateway/probe", "node/resource", fault,
	},
	// Gateways reach sessions and the audit spool only through the gate.
	"node/internal/gateway/mcp": {
		"node/internal/cachecontrol",
		"internal/identity", "internal/target", "node/internal/gateway/probe", "node/resource",
	},
	"node/internal/gateway/mysql": {
		"audit", "internal/tunnel", "internal/wire/mysqlwire", "node/internal/gateway",
		"node/internal/gateway/probe", "node/internal/gateway/sqllog", "node/internal/gateway/sqlmask",
		"node/internal/recording", "node/resource", "policy",
	},
	"node/internal/gateway/postgres": {
		"audit", "internal/wire/pgwire", "node/internal/gateway", "node/internal/gateway/probe",
		"node/internal/gateway/sqllog", "node/internal/gateway/sqlmask", "node/internal/recording", "policy",
	},
	"node/internal/gateway/probe":   {"node/internal/healthcheck", "node/resource"},
	"node/internal/gateway/sqllog":  {"audit", "node/internal/recording"},
	"node/internal/gateway/sqlmask": {},
	"node/internal/gateway/ssh": {
		"audit", "keyring", "node/internal/gateway", "node/internal/gateway/probe", "node/internal/recording",
		"node/resource", "policy",
	},
	"node/internal/grace": {"keyring"},
	"node/internal/grants": {
		"audit", "internal/action", "internal/identity", "keyring", "node/control/rollout", "node/control/txn",
		"node/internal/quietlog", "node/internal/webhook", "node/session", "node/state", fault, proto,
	},
	"node/internal/healthcheck": {},
	"node/internal/idpclient": {
		"internal/fetch", "internal/health", "internal/identity", "internal/token/jwks", "keyring",
		"node/resource", "node/saml", "node/signins", "node/state", "policy", fault, proto,
		"node/internal/stalegroups",
	},
	"node/internal/idpevents": {
		"node/internal/optional",
		"internal/fetch", "internal/token/jwks", "keyring", "node/internal/idpclient", "node/internal/seen",
		"node/resource", "node/saml", "node/signins", "node/state", fault,
	},
	"node/internal/oauth": {
		"internal/fetch", "internal/target", "node/resource", "node/signins", fault, proto,
	},
	"node/internal/offline": {
		"keyring", "node/internal/sessionid", "node/resource", "node/state", proto,
	},
	"node/internal/adminsession": {
		"internal/identity", "internal/token/jointoken", "keyring", "node/resource", "node/signins", "node/state",
		fault, proto,
	},
	"node/internal/auditaccess": {
		"audit", "audit/collect", "audit/spool", "cluster/leaderclient", "keyring", "node/control",
		"node/internal/adminsession", "node/internal/searchlog", "node/state", fault, proto,
	},
	"node/internal/optional": {"audit", "cluster/store", proto},
	"node/internal/outbox": {
		"keyring", "keyring/seal", "node/internal/idpevents", "node/internal/sessionid", "node/session",
		atomicfile, fault, proto,
	},
	"node/internal/quietlog":     {},
	"node/internal/ranked":       {},
	"node/internal/reachability": {"internal/health", "keyring", fault, proto},
	"node/internal/readiness":    {},
	"node/internal/recording":    {"audit", "node/internal/gate", fault},
	"node/internal/report":       {fault, proto},
	"node/internal/repost":       {"internal/ratelimit", "node/page", fault},
	"node/internal/searchlog":    {"audit", proto},
	"node/internal/seen":         {fault},
	"node/internal/peerpool":     {"node/internal/h2frame"},
	"node/internal/sessionid":    {},
	"node/internal/h2frame":      {},
	"node/internal/inflow":       {"node/internal/h2frame"},
	"node/internal/shed":         {},
	"node/internal/sshca":        {"keyring", "node/resource", "node/state", fault},
	"node/internal/stepup":       {"internal/identity", "node/page"},
	"node/internal/tokencache":   {},
	"node/internal/traffic":      {"node/internal/fanout", "keyring", fault, proto},
	"node/internal/stalegroups": {
		"internal/identity", "node/resource", "node/state", "policy",
	},
	"node/internal/userids": {
		"cluster/store", "internal/identity", "keyring", "node/resource", "node/saml", "node/state", fault,
		proto,
	},
	"node/internal/webhook": {
		"audit", "internal/action", "internal/fetch", "internal/identity", "keyring", "node/control/txn",
		"node/internal/quietlog", "node/resource", "node/state", fault, proto,
	},
	"node/login": {
		"node/internal/adminsession", "node/internal/optional",
		"audit", "internal/fetch", "internal/identity", "internal/ratelimit", "internal/target", "keyring",
		"node/internal/cookies", "node/internal/grace", "node/internal/idpclient", "node/internal/idpevents",
		"node/internal/oauth", "node/internal/offline", "node/internal/outbox", "node/internal/seen",
		"node/internal/sessionid", "node/internal/stepup", "node/page", "node/resource", "node/saml",
		"node/session", "node/signins", "node/state", "policy", fault, proto,
		"node/internal/stalegroups",
	},
	"node/lostcommits": {
		"internal/auditlog/verify",
		"audit", "cluster/leaderclient", "cluster/peer", "cluster/raftstore", "cluster/store",
		"internal/action", "internal/auditread", "internal/backup", "keyring", "node/control",
		"node/control/txn", "node/identity", "node/state", fault, proto,
	},
	"node/internal/statusrelay": {
		"cluster/peer", "internal/health", "keyring", "node/control/txn", "node/state", fault, proto,
	},
	"node/membership": {
		"internal/auditlog/ship",
		"audit", "audit/spool", "cluster/enroll", "cluster/leaderclient", "cluster/peer",
		"keyring", "keyring/seal", "node/control/txn", "node/identity", "node/internal/report", "node/state",
		fault, proto,
	},
	"node/page": {},
	"node/proxy": {
		"node/internal/cachecontrol", "node/internal/public",
		"node/internal/traffic",
		"node/internal/clientaddr",
		"audit", "audit/spool", "internal/health", "internal/identity", "internal/nat/entrance",
		"internal/system/proclimit", "internal/target", "internal/tunnel", "keyring", "node/assertion",
		"node/internal/batch", "node/internal/cookies", "node/internal/drain", "node/internal/gate",
		"node/internal/gateway", "node/internal/gateway/kubernetes", "node/internal/gateway/mcp",
		"node/internal/gateway/mysql", "node/internal/gateway/postgres", "node/internal/gateway/probe",
		"node/internal/healthcheck",
		"node/internal/gateway/ssh", "node/internal/grace", "node/internal/oauth", "node/internal/recording",
		"node/internal/inflow",
		"node/internal/peerpool", "node/internal/repost",
		"node/internal/shed", "node/internal/sshca", "node/internal/stepup", "node/page", "node/resource",
		"node/service", "node/session", "node/state", "node/tracing", "node/upstream", "policy", fault, proto,
		"node/internal/stalegroups",
	},
	"node/rotate":      {"keyring", "keyring/seal", "node/secretstore", fault},
	"node/saml":        {"internal/identity", "node/resource", fault},
	"node/secretstore": {"internal/credential", "keyring", atomicfile, fault},
	"node/service": {
		"internal/fetch", "internal/identity", "internal/token/claimrule", "internal/token/jwks", "keyring",
		"node/internal/tokencache", "node/resource", "node/session", "node/state", fault,
	},
	"node/session": {
		"internal/identity", "keyring", "node/internal/offline", "node/internal/tokencache", "node/resource",
		"node/state", atomicfile, fault,
	},
	"node/signins": {
		"audit", "cluster/store", "internal/health", "internal/identity", "internal/ratelimit", "keyring",
		"node/internal/directory", "node/internal/offline", "node/internal/ranked", "node/internal/sessionid",
		"node/resource", "node/state", fault, proto,
		"node/internal/stalegroups",
	},
	"node/tracing":  {"internal/credential", "internal/receiver", fault},
	"node/upstream": {"node/internal/healthcheck", "node/internal/peerpool"},
	"node/userclient": {
		"keyring", "node/internal/adminsession",
		"internal/fetch", "internal/identity", "internal/profile", "internal/tunnel",
		"node/internal/gateway/kubernetes", "node/internal/offline", "node/internal/sshca", "node/login",
		"node/page", "node/resource", "node/session", "node/signins", atomicfile, fault,
	},

	// Layer: assembly.
	"node": {
		"internal/auditlog/ship", "node/internal/auditaccess", "node/internal/readiness", "node/internal/statusrelay",
		"node/internal/traffic",
		"internal/fileaccess", "node/internal/adminsession", "node/internal/expiry",
		"node/internal/directory", "node/internal/optional", "node/internal/searchlog",
		"audit", "audit/collect", "audit/export", "audit/spool", "cluster/enroll", "cluster/etcdstore",
		"cluster/gossip", "cluster/leaderclient", "cluster/peer", "cluster/raftstore", "cluster/replica",
		"cluster/store", "internal/action", "internal/credential", "internal/fetch", "internal/health",
		"internal/nat/entrance", "internal/nat/reverse", "internal/release/migrate", "internal/text/strictyaml",
		"internal/version", "keyring", "keyring/kms", "keyring/seal", "node/access", "node/acme",
		"node/assertion", "node/console", "node/control", "node/control/provision", "node/control/rollout",
		"node/control/secrets", "node/control/txn", "node/denial", "node/identity", "node/internal/connections",
		"node/internal/denialfanout",
		"node/internal/devicecrl", "node/internal/diskspace", "node/internal/diskwatch", "node/internal/doctor",
		"node/internal/drain", "node/internal/grants", "node/internal/idpclient", "node/internal/offline",
		"node/internal/outbox", "node/internal/quietlog", "node/internal/reachability", "node/internal/report",
		"node/internal/webhook", "node/login", "node/lostcommits", "node/membership", "node/proxy",
		"node/resource", "node/rotate", "node/secretstore", "node/service", "node/session", "node/signins",
		"node/state", "node/tracing", "node/upstream", fault, proto,
	},
	"node/bootstrap": {
		"cluster/etcdstore", "cluster/leaderclient", "cluster/peer", "cluster/raftstore", "cluster/store",
		"internal/backup", "internal/profile", "internal/release/migrate", "internal/snapshotfile",
		"internal/token/jointoken", "keyring", "keyring/seal", "node", "node/control", "node/control/restore",
		"internal/version", "node/control/txn", "node/identity", "node/state", atomicfile, fault, proto,
	},

	// Layer: commands.
	"cmd/iapmesh": {
		"cmd/iapmesh/internal/admincmd", "cmd/iapmesh/internal/auditcmd", "cmd/iapmesh/internal/cli",
		"cmd/iapmesh/internal/configcmd", "cmd/iapmesh/internal/hostcmd", "cmd/iapmesh/internal/usercmd",
		"cmd/iapmesh/internal/startupgc", "internal/system/proclimit", "internal/version", "node",
	},
	"cmd/iapmesh/internal/startupgc": {},
	"cmd/iapmesh/internal/admincmd": {
		"internal/action", "internal/identity/blockaddr", "internal/identity/devicelist", "internal/text/joincommand",
		"audit", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/cli/clitest",
		"internal/auditread", "internal/health", "internal/identity", "internal/keyname", "internal/profile",
		"internal/text/strictyaml", "keyring", "node/access", "node/resource", "node/state", fault, proto,
	},
	"cmd/iapmesh/internal/auditcmd": {
		"internal/auditlog/verify",
		"audit", "audit/collect", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/cli/clitest",
		"internal/auditread", "internal/auditread/recordings", "internal/auditread/replay",
		"internal/auditread/transcript", "internal/health", "node/access", atomicfile, fault, proto,
	},
	"cmd/iapmesh/internal/cli": {
		"cluster/peer", "internal/auditread", "internal/credential", "internal/health", "internal/profile",
		"internal/text/strictyaml", "internal/token/jointoken", "keyring", "node/access", "node/membership",
		"node/resource", "node/state", fault, proto,
	},
	"cmd/iapmesh/internal/cli/clitest": {"cmd/iapmesh/internal/cli", "internal/profile"},
	"cmd/iapmesh/internal/configcmd": {
		"internal/auditread", "internal/confighistory",
		"audit", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/cli/clitest", "internal/identity",
		"internal/target", "node/access", "node/resource", "policy", fault, proto,
	},
	"cmd/iapmesh/internal/hostcmd": {
		"cmd/iapmesh/internal/startupgc", "internal/fileaccess",
		"cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/kubesecret", "cmd/iapmesh/internal/setup",
		"cmd/iapmesh/internal/setup/oauth2proxy", "internal/backup", "internal/dev/mesh", "internal/fetch",
		"internal/profile", "internal/release/migrate", "internal/snapshotfile", "internal/text/strictyaml",
		"keyring", "node", "node/bootstrap", "node/control/restore", "node/identity", "node/resource",
		"node/state", atomicfile, fault, proto,
	},
	"cmd/iapmesh/internal/kubeconfig": {atomicfile, fault},
	"cmd/iapmesh/internal/kubesecret": {"internal/fetch", "internal/token/jwks", fault},
	"cmd/iapmesh/internal/mysqlport":  {"internal/tunnel", "internal/wire/mysqlwire"},
	"cmd/iapmesh/internal/pgport":     {"internal/tunnel", "internal/wire/pgwire"},
	"cmd/iapmesh/internal/setup": {
		"internal/confighistory", "internal/text/joincommand",
		"cluster/enroll", "internal/fetch", "internal/profile", "keyring", "node", "node/bootstrap",
		"node/login", "node/resource", "node/state", atomicfile, fault, proto,
	},
	"cmd/iapmesh/internal/setup/oauth2proxy": {"cmd/iapmesh/internal/setup", "node/resource", fault},
	"cmd/iapmesh/internal/usercmd": {
		"audit", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/kubeconfig",
		"cmd/iapmesh/internal/mysqlport", "cmd/iapmesh/internal/pgport", "internal/credential",
		"internal/identity", "internal/tunnel", "keyring", "node/login", "node/resource", "node/service",
		"internal/profile", "node/userclient", atomicfile, fault, proto,
	},
	"internal/dev":     {"internal/dev/idp", fault},
	"internal/dev/app": {"client", "internal/dev/page", fault},
	"internal/dev/ca":  {atomicfile, fault},
	"internal/dev/idp": {"internal/dev/page", atomicfile, fault},
	"internal/dev/mdm": {},
	"internal/dev/mesh": {
		"internal/dev", "internal/dev/app", "internal/dev/ca", "internal/dev/idp", "internal/dev/mdm",
		"internal/profile", "keyring", "node", "node/bootstrap", "node/resource", atomicfile, fault, proto,
	},
	"internal/dev/page": {},

	// Layer: tests.
	"cluster/storetest": {"cluster/store", fault},
	"docs":              {"node/resource"},
	"docs/examples/go":  {"client", proto},
	// End-to-end tests drive the binary, as a user does. They parse only the examples of released manuals, and a
	// benchmark seeds sign-ins into the store of a stopped node.
	"e2e":        {"e2e/internal/harness"},
	"e2e/bench":  {"e2e/internal/harness"},
	"e2e/deploy": {"e2e/internal/harness"},
	"e2e/internal/harness": {
		"internal/dev", "internal/dev/app", "internal/dev/ca", "internal/dev/idp", "internal/dev/mesh",
		"internal/profile", "node/nodetest", proto,
	},
	"integration": {
		"audit/export", "cluster/replica", "internal/nat/entrance", "internal/tunnel", "node/control/restore",
		"node/login", "node/membership", "node/service", "node/tracing",
	},
	"integration/core":                 {"client"},
	"integration/idpsuite":             {"node/login", "node/resource"},
	"integration/robustness":           {"node/secretstore", "node/service"},
	"internal/release/surface":         {},
	"internal/release/surface/compare": {"internal/release/surface"},
	"internal/repocheck":               {},
	"internal/testkit/buckettest":      {},
	"internal/testkit/certtest":        {"internal/testkit/must"},
	"internal/testkit/clocktest":       {},
	"internal/testkit/dns":             {fault},
	"internal/testkit/hollow": {
		"internal/auditlog/ship",
		"audit", "audit/spool", "cluster/enroll", "cluster/leaderclient", "cluster/peer",
		"cluster/replica", "internal/nat/reverse", "internal/version", "keyring", "keyring/seal",
		"node/identity", "node/membership", "node/session", "node/state", fault, proto,
	},
	"internal/testkit/hosts":        {fault},
	"internal/testkit/offlinetest":  {"internal/dev", "node/login", "node/signins"},
	"internal/testkit/otlp":         {},
	"internal/testkit/platformtest": {},
	"internal/testkit/adminlogin": {
		"internal/dev", "internal/profile", "internal/testkit/must", "keyring", "node/nodetest",
	},
	"internal/testkit/scenario": {
		"internal/auditlog/verify",
		"audit", "keyring", "node/nodetest", "node/session", proto,
	},
	"internal/testkit/must":      {},
	"internal/testkit/tier":      {},
	"internal/testkit/txntest":   {"cluster/store"},
	"internal/testkit/samltest":  {"internal/testkit/must", "node/saml"},
	"internal/testkit/cedartest": {"policy"},
	"internal/testkit/waittest":  {},
	"node/nodetest": {
		"internal/auditread", "internal/backup", "internal/dev", "internal/dev/app", "internal/dev/ca",
		"internal/dev/idp", "internal/profile", "internal/snapshotfile", "internal/testkit/clocktest",
		"keyring", "node", "node/bootstrap", "node/membership", "node/resource", "node/secretstore",
		"node/state", "node/tracing", fault, proto,
	},
})

// anyFrom may be imported by every package: the type that names a state of the mesh, the rules for what
// people name, the readers of what they write, the check for files of a newer format, the names of older
// releases, what each release has added, and helpers without state.
var anyFrom = []string{"internal/revision", "internal/text/names", "internal/text/usertext", "internal/fileformat",
	"internal/release/compat", "internal/feature", "internal/text/units", "internal/text/spelling", "internal/keypair", "internal/wait",
	"internal/rpc", "internal/text/phrase", "internal/fallback", "internal/derive", "internal/system", "internal/clock",
	"internal/wire/scheme", "internal/wire/wsframe", "internal/rendezvous", "internal/diag",
	"internal/diag/finding", "internal/diag/legacy", "internal/diag/sideeffect", "internal/diag/warn", "internal/text/lazy"}

// testsFrom may be imported by every test, beside what its package imports and all that lies below that.
var testsFrom = []string{"internal/action", fault, proto, "internal/identity", "internal/dev/...", "internal/testkit/...", "cluster/storetest",
	"cluster/peer", "cluster/raftstore", "node", "node/bootstrap", "node/identity", "node/nodetest",
	"cluster/etcdstore", "internal/confighistory", "keyring/seal",
	"audit/collect", "audit", "cluster/statemap", "internal/backup", "internal/profile", "internal/snapshotfile",
	"node/session", "node/access", "node/signins", "audit/spool", "node/internal/grants", "internal/version"}
