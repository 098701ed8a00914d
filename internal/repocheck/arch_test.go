package repocheck_test

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/iapmesh/iapmesh"

// What nearly everything uses.
const (
	atomicfile = "internal/atomicfile"
	fault      = "internal/fault"
	proto      = "proto/iapmesh/v1"
)

// mayImport is the table: the packages of this module that a package's code may import directly, beside
// anyFrom. A package without a row fails. To add one, give it a row where it stands in the order, below what
// uses it; to widen a row, ask first whether the import points down: the domain knows nothing of engines,
// wires or servers. "x/..." stands for x and everything below it.
var mayImport = map[string][]string{
	// The domain: no I/O.
	"internal/fault":                 {},
	"internal/identity":              {fault},
	"internal/token/claimrule":       {},
	"internal/revision":              {fault},
	"internal/text/units":            {fault},
	"internal/text/spelling":         {fault},
	"internal/keypair":               {fault},
	"internal/text/names":            {fault},
	"internal/feature":               {fault},
	"internal/text/strictyaml":       {fault},
	"internal/release/compat":        {"internal/text/strictyaml", fault},
	"internal/credential":            {fault},
	"internal/text/usertext":         {fault},
	"internal/fileformat":            {fault},
	proto:                            {},
	"keyring":                        {fault, "internal/token/claimrule", "internal/identity"},
	"internal/keyname":               {"keyring", fault},
	"internal/health":                {"keyring", proto},
	"internal/atomicfile":            {fault},
	"internal/clock":                 {atomicfile},
	"node/internal/quietlog":         {},
	"internal/tunnel":                {},
	"internal/wire/mysqlwire":        {},
	"cmd/iapmesh/internal/mysqlport": {"internal/wire/mysqlwire", "internal/tunnel"},
	"internal/wire/pgwire":           {},
	"cmd/iapmesh/internal/pgport":    {"internal/wire/pgwire", "internal/tunnel"},
	"node/internal/batch":            {},
	"node/internal/diskwatch":        {fault},
	"node/internal/drain":            {},
	"internal/ratelimit":             {},
	"node/internal/tokencache":       {},
	"internal/version":               {},
	"internal/wait":                  {},
	"internal/derive":                {},
	"internal/rendezvous":            {},
	"internal/fallback":              {},
	"internal/text/phrase":           {},
	"internal/wire/scheme":           {},
	"internal/wire/wsframe":          {},
	"internal/rpc":                   {},
	"node/internal/report":           {fault, proto},
	"internal/system":                {},
	"keyring/seal":                   {"keyring", "internal/credential", atomicfile, fault},
	"policy":                         {"internal/text/strictyaml", fault, "internal/identity"},
	"audit":                          {fault},

	// Adapters: disks, wires, engines.
	"internal/fetch":                  {fault},
	"cmd/iapmesh/internal/kubeconfig": {atomicfile, fault},
	"cmd/iapmesh/internal/kubesecret": {"internal/fetch", "internal/token/jwks", fault},
	"internal/token/jwks":             {"internal/fetch", fault},
	"internal/token/jointoken":        {"internal/token/claimrule", "internal/fetch", "internal/token/jwks", "keyring", fault},
	"internal/receiver":               {"internal/credential", fault},
	"keyring/kms":                     {fault},
	"audit/spool":                     {atomicfile, "audit", "internal/ratelimit", fault},
	"audit/internal/objects":          {atomicfile, "internal/credential", "internal/fetch", "internal/receiver", fault},
	"audit/internal/index":            {},
	"audit/internal/pack":             {"audit"},
	"audit/collect":                   {atomicfile, "audit", "audit/internal/...", "audit/spool", "keyring", proto, fault},
	"audit/export":                    {atomicfile, "audit", "audit/collect", "internal/credential", "internal/fetch", "internal/receiver", fault},
	"cluster/store":                   {fault},
	"cluster/storetest":               {"cluster/store", fault},
	"cluster/statemap":                {"cluster/store", fault},
	"cluster/peer":                    {"keyring", "internal/ratelimit", fault},
	"internal/nat/entrance":           {"cluster/peer", "keyring", "internal/ratelimit", fault},
	"cluster/raftstore":               {atomicfile, "cluster/store", "cluster/statemap", fault},
	"cluster/etcdstore":               {atomicfile, "cluster/store", "cluster/statemap", fault},
	"cluster/replica":                 {atomicfile, "cluster/store", "cluster/statemap", proto, fault},
	"cluster/gossip":                  {fault, proto},
	"cluster/leaderclient":            {"cluster/peer", "keyring", proto, fault},
	"cluster/enroll":                  {"keyring", "cluster/leaderclient", "cluster/peer", "internal/ratelimit", proto, fault},
	"internal/dev":                    {"internal/dev/...", fault},
	"internal/profile":                {atomicfile, "internal/credential", "cluster/leaderclient", "cluster/peer", proto, fault},
	"client":                          {"internal/profile", proto, fault},
	"internal/snapshotfile":           {atomicfile, "cluster/store", "internal/release/migrate", "keyring", "keyring/seal", fault},
	"internal/backup": {"internal/auditread", "internal/profile", "internal/snapshotfile", "keyring", "node/state", "audit",
		"audit/collect", "internal/identity", proto, fault},
	"internal/auditread":            {"audit", proto},
	"internal/auditread/transcript": {"audit", proto, fault},
	"internal/auditread/replay":     {"audit", "internal/auditread/transcript"},
	"internal/auditread/recordings": {"audit", "node/access", proto},
	"internal/dev/ca":               {atomicfile, fault},
	"internal/testkit/clocktest":    {},
	"internal/dev/mdm":              {},
	"internal/testkit/otlp":         {},
	"internal/dev/page":             {},
	"internal/testkit/hosts":        {fault},
	"internal/testkit/dns":          {fault},
	"internal/dev/app":              {"client", "internal/dev/...", fault},
	"internal/dev/idp":              {atomicfile, "internal/dev/...", fault},
	"node/page":                     {},
	"node/resource":                 {"internal/token/claimrule", "internal/text/strictyaml", "policy", fault, "internal/identity"},
	"internal/target":               {"node/resource", "policy", "internal/identity", fault},
	"node/saml":                     {"node/resource", fault},
	"node/state":                    {proto, "cluster/store", "keyring", "node/resource", "internal/identity", fault},
	"node/session": {"node/internal/offline", atomicfile, "node/internal/tokencache", "node/state", "node/resource", "keyring", "internal/identity",
		fault},
	"internal/release/migrate": {atomicfile, "cluster/store", "keyring", "keyring/seal", "node/resource", "node/state", "policy",
		proto, fault},
	"node/service": {"internal/token/claimrule", "internal/fetch", "node/internal/tokencache", "node/session", "node/state", "node/resource", "keyring",
		"internal/identity", "internal/token/jwks", fault},
	"node/acme":               {proto, "cluster/store", "internal/credential", "node/state", "node/resource", "keyring", fault},
	"node/internal/directory": {"cluster/store", proto, fault},

	"node/signins": {"node/internal/directory", "node/internal/offline", "node/internal/sessionid", "internal/ratelimit", "internal/health", "audit", "cluster/store", "node/state", "node/resource", "keyring", proto, "internal/identity", fault},
	"node/access": {"node/internal/directory", "internal/auditread", "audit", "internal/health", "node/signins", "node/state", "node/resource", "keyring", "policy", proto,
		"internal/identity", "internal/target", fault},
	"node/internal/idpclient": {"internal/health", proto, "policy", "node/saml", "node/signins", "node/state", "node/resource", "keyring",
		"internal/fetch", "internal/token/jwks", "internal/identity", fault},
	"node/internal/doctor": {"internal/token/jointoken", "internal/health", "keyring", "node/internal/idpclient", "node/proxy", "node/resource",
		"node/assertion", "node/state", "node/upstream", "node/internal/gateway/probe", "policy", proto, fault},
	"node/internal/reachability": {"internal/health", "keyring", proto, fault},

	"node/internal/diskspace": {atomicfile},
	"internal/nat/reverse":    {"cluster/peer", "internal/nat/entrance", "keyring", "node/resource", "node/state", fault},
	// Neither node/session nor audit/spool.
	"node/internal/gateway/mcp": {"internal/identity", "internal/target", "node/resource", "node/internal/gateway/probe"},

	"node/internal/gateway/probe": {"node/resource"},

	"node/internal/gateway/ssh": {"node/internal/gateway/probe", "node/resource", "node/internal/gateway", "node/internal/recording", "audit", "keyring", "policy"},

	"node/internal/gateway/postgres": {"node/internal/gateway/probe", "node/internal/gateway", "node/internal/recording", "audit", "policy",
		"internal/wire/pgwire", "node/internal/gateway/sqllog"},
	"node/internal/gateway/mysql": {"node/internal/gateway/probe", "node/internal/gateway", "node/internal/recording", "audit", "policy",
		"internal/wire/mysqlwire", "node/internal/gateway/sqllog"},
	"node/internal/gateway/sqllog": {"node/internal/recording", "audit"},

	"node/internal/webhook": {"audit", "internal/action", "internal/fetch", "internal/identity", "node/internal/quietlog", "keyring",
		"node/control/txn", "node/resource", "node/state", proto, fault},

	"node/internal/devicecrl": {"internal/action", "internal/fetch", "internal/identity", "node/internal/quietlog",
		"node/control/txn", "node/resource", "node/state", proto, fault},

	"node/internal/cookies": {},
	"node/internal/seen":    {fault},
	"node/internal/stepup":  {"internal/identity", "node/page"},
	"integration/idpsuite":  {"node/resource", "node/saml"}, // only tests
	"node/internal/oauth":   {"internal/fetch", "internal/target", "node/resource", "node/signins", proto, fault},
	"node/internal/outbox": {"node/internal/idpevents", "node/internal/sessionid", "node/session", "keyring",
		"keyring/seal", "internal/atomicfile", proto, fault},
	"internal/testkit/offlinetest": {"internal/dev", "node/internal/offline", "node/login", "node/signins"},
	"node/internal/sessionid":      {},
	"node/internal/offline":        {"node/internal/sessionid", "internal/feature", "node/resource", "node/state", "keyring", proto},
	"node/internal/idpevents": {"node/internal/idpclient", "node/internal/seen", "node/saml", "node/signins",
		"node/state", "node/resource", "keyring", "internal/fetch", "internal/token/jwks", fault},
	"node/login": {"node/internal/...", "node/saml", "node/signins", proto, "node/page", "node/session", "node/state", "node/resource", "keyring", "keyring/seal",
		"policy", "audit", "internal/fetch", "internal/identity", "internal/ratelimit", "internal/target", fault},
	"node/internal/gateway/kubernetes": {"node/internal/gateway/probe", "node/resource", "internal/identity", fault},
	"node/userclient": {"node/internal/offline", "node/internal/sshca", "internal/fetch", "internal/identity", "internal/tunnel", "node/resource", "node/login", "node/signins",
		"node/internal/gateway/kubernetes",
		"node/session", "node/page", "internal/profile", atomicfile, fault},
	"node/console": {"node/internal/directory", "internal/keyname", "node/internal/idpclient", "internal/auditread", "internal/auditread", "internal/health", "node/access", "node/internal/cookies", "node/login", "node/page", "node/resource", "node/state", "keyring", "policy",
		"audit", "audit/collect", "internal/auditread", "internal/auditread/transcript", "internal/auditread/replay", "internal/auditread/recordings", "internal/identity", "internal/ratelimit", proto, fault},
	"node/upstream": {},
	"node/tracing":  {"internal/credential", "internal/receiver", fault},
	"node/internal/gate": {"node/session", "node/service", "node/state", "node/resource", "policy", "keyring",
		"audit", "audit/spool", "internal/identity", "internal/ratelimit", "internal/wire/scheme", "internal/target", proto, fault},
	"node/internal/connections": {"audit", "internal/action", "internal/health", "node/control/txn", "node/state", "keyring", proto, fault},
	"node/internal/gateway":     {"node/internal/gateway/probe", "node/internal/gate", "node/resource", "policy"},
	"node/internal/grants": {"internal/action", "internal/feature", "node/control/rollout", "node/control/txn", "node/session", "node/state", "node/resource",
		"node/internal/webhook", "keyring", "audit", "internal/identity", "node/internal/quietlog", proto, fault},
	"node/internal/recording": {"node/internal/gate", "audit", fault},
	"node/internal/shed":      {},
	"internal/proclimit":      {},
	"node/proxy": {"node/internal/shed", "internal/proclimit", proto, "internal/health", "node/internal/recording", "node/internal/gateway/mcp", "node/internal/oauth", "node/internal/gate", "node/internal/cookies", "node/internal/stepup", "internal/tunnel", "node/upstream", "node/page", "node/session", "node/service", "node/assertion", "node/state", "node/resource",
		"node/internal/gateway", "node/internal/gateway/kubernetes", "policy",
		"keyring", "node/tracing", "internal/nat/entrance",
		"node/internal/gateway/postgres", "node/internal/gateway/mysql", "node/internal/gateway/ssh",
		"node/internal/sshca", "node/internal/gateway/probe", "node/internal/grace",
		"audit", "audit/spool", "node/internal/batch", "node/internal/drain", "internal/identity", "internal/target", fault},
	"node/internal/grace":  {"keyring"},
	"node/internal/sshca":  {"node/state", "node/resource", "keyring", fault},
	"node/assertion":       {"node/internal/tokencache", "node/state", "node/resource", "keyring", "keyring/seal", "internal/identity", fault},
	"node/control/txn":     {"node/internal/offline", "internal/action", "audit", "cluster/store", "keyring", "node/resource", "node/state", proto, fault},
	"node/control/rollout": {"internal/action", "node/internal/sshca", "node/resource", "internal/health", "internal/version", "node/control/txn", "audit", "keyring", "node/state", proto, fault},
	"node/control/secrets": {"internal/action", "node/control/rollout", "node/control/txn", "audit", "keyring", "keyring/seal",
		"node/internal/grace", "node/internal/sshca", "node/resource", "node/saml", "node/state", proto, fault},
	"node/control/provision": {"node/internal/offline", "internal/keyname", "internal/token/jointoken", "internal/action", "internal/ratelimit", "node/control/rollout", "node/control/secrets", "node/control/txn", "audit",
		"cluster/store", "keyring", "node/internal/sshca", "node/resource", "node/state", "internal/identity", proto, fault},
	"node/control/restore": {"internal/action", "node/control/rollout", "node/control/secrets", "node/control/txn", "audit",
		"cluster/store", "internal/release/migrate", "internal/snapshotfile", "keyring", "keyring/seal", "node/state", proto, fault},
	"node/internal/userids": {"cluster/store", "internal/identity", "keyring", "node/resource", "node/saml",
		"node/state", proto, fault},
	"node/control": {"internal/action", "node/internal/grace", "node/internal/report", "node/internal/webhook", "node/internal/devicecrl", "node/internal/userids", "internal/ratelimit", "node/control/...", "node/internal/quietlog", proto, "cluster/peer", "node/state", "node/resource",
		"cluster/store", "keyring", "keyring/seal", "node/internal/sshca", "audit", "internal/identity", fault},
	"internal/action": {"audit"},
	"node/identity":   {atomicfile, "cluster/leaderclient", "cluster/peer", "keyring", "keyring/seal", fault},
	"node/membership": {"node/internal/report", "node/identity", "node/control/txn", "node/state", "cluster/enroll", "cluster/leaderclient",
		"cluster/peer", "keyring", "keyring/seal", "audit", "audit/collect", "audit/spool", proto, fault},
	"node/denial": {"internal/ratelimit", "node/identity", "node/state", "cluster/leaderclient", "keyring", proto, fault},
	"node/lostcommits": {"internal/auditread", "node/identity", "node/state", "node/control/...", "cluster/leaderclient",
		"cluster/peer", "cluster/raftstore", "cluster/store", "internal/backup", "keyring", "audit", "audit/collect",
		"internal/action", proto, fault},
	"node/secretstore": {atomicfile, "keyring", "internal/credential", fault},
	"node/rotate":      {"keyring", "keyring/seal", "node/secretstore", fault},

	"internal/testkit/buckettest": {}, // only tests
	"internal/testkit/waittest":   {}, // only tests

	"internal/testkit/platformtest": {}, // only tests

	// The whole.
	"node": {
		"internal/text/strictyaml", "internal/action", "node/internal/reachability",
		"node/internal/quietlog", fault, proto, "internal/profile", "keyring", "keyring/kms", "keyring/seal",
		"audit", "audit/spool", "audit/collect", "audit/export",
		"cluster/store", "cluster/peer", "cluster/raftstore", "cluster/etcdstore", "cluster/replica",
		"cluster/gossip", "cluster/enroll", "cluster/leaderclient", "node/internal/report",
		"node/identity", "node/membership", "node/denial", "node/lostcommits", "node/resource", "node/state",
		"node/acme", "node/session", "node/service", "node/signins", "node/assertion",
		"node/access", "node/console", "node/login", "node/proxy", "node/upstream", "node/control/...",
		"internal/credential", "node/secretstore", "node/rotate", "node/tracing", "internal/version",
		"internal/release/migrate", "node/internal/diskwatch", "node/internal/drain", "internal/health", "node/internal/doctor", "node/internal/idpclient",
		"node/internal/outbox", "node/internal/offline",
		"internal/nat/reverse", "node/internal/connections", "node/internal/diskspace", "internal/nat/entrance",
		"node/internal/grants", "node/internal/webhook", "node/internal/devicecrl", "internal/fetch",
	},
	"node/bootstrap": {"internal/token/jointoken", "node", "node/identity", "node/control/...", "node/state", "cluster/leaderclient",
		"cluster/peer", "cluster/store", "cluster/raftstore", "cluster/etcdstore", "keyring", "keyring/seal", atomicfile,
		"internal/backup", "internal/release/migrate", "internal/profile", "internal/snapshotfile", proto, fault},
	"node/nodetest": {"internal/auditread", "node", "node/membership", "node/bootstrap", "node/state", "node/resource", "node/secretstore",
		"node/tracing", "keyring", "internal/profile", "internal/backup", "internal/snapshotfile", "internal/dev/...", "internal/testkit/clocktest", proto, fault},
	// Only tests: random sequences of events on a whole mesh.
	"integration/robustness": {"node/nodetest", "internal/testkit/offlinetest"},
	"cmd/iapmesh/internal/setup": {atomicfile, "node", "node/bootstrap", "node/login", "node/resource", "internal/fetch",
		"internal/profile", "cluster/enroll", "keyring", "node/state", proto, fault},
	"cmd/iapmesh/internal/setup/oauth2proxy": {"cmd/iapmesh/internal/setup", "node/resource", fault},
	// Its nodes run as processes of their own.
	"internal/dev/mesh": {atomicfile, "node", "node/bootstrap", "node/resource", "keyring", "internal/profile",
		"internal/dev/...", proto, fault},
	// Thousands of proxies in one process, for `make bench-mesh`.
	"internal/testkit/hollow": {"audit", "audit/collect", "audit/spool", "cluster/enroll", "cluster/leaderclient",
		"cluster/peer", "cluster/replica", "internal/nat/reverse", "internal/version", "keyring", "keyring/seal", "node/identity",
		"node/membership", "node/session", "node/state", proto, fault},
	// Beside the node, what the command line does by itself, offline: keys, policies, and verifying an audit log
	// with public keys alone.
	"cmd/iapmesh": {
		"cmd/iapmesh/internal/admincmd",
		"cmd/iapmesh/internal/hostcmd",
		"cmd/iapmesh/internal/auditcmd",
		"cmd/iapmesh/internal/configcmd",
		"cmd/iapmesh/internal/usercmd",
		"cmd/iapmesh/internal/cli/clitest",
		"cmd/iapmesh/internal/cli",
		"internal/proclimit",
		atomicfile, "internal/fetch", "cmd/iapmesh/internal/kubeconfig", "cmd/iapmesh/internal/kubesecret", "node/identity", "cmd/iapmesh/internal/setup/...", "internal/credential",
		"internal/health", "cmd/iapmesh/internal/pgport", "cmd/iapmesh/internal/mysqlport", "internal/token/jointoken", "internal/text/strictyaml", "internal/tunnel", "internal/version",
		"cluster/peer", "node", "node/login", "node/userclient", "node/service", "node/membership", "node/bootstrap", "node/control/restore", "node/resource", "node/state", "keyring",
		"node/access", "policy", "internal/target", "audit", "audit/collect", "internal/auditread", "internal/auditread/transcript", "internal/auditread/replay", "internal/auditread/recordings", "internal/auditread", "internal/release/migrate",
		"internal/auditread", "internal/keyname",
		"internal/profile", "internal/snapshotfile", "internal/backup", "internal/identity", "internal/dev/...",
		proto, fault,
	},
	"cmd/iapmesh/internal/cli":         {"cluster/peer", "internal/auditread", "internal/credential", "internal/fault", "internal/feature", "internal/health", "internal/profile", "internal/release/compat", "internal/revision", "internal/rpc", "internal/text/phrase", "internal/text/strictyaml", "internal/text/units", "internal/text/usertext", "internal/token/jointoken", "internal/wait", "keyring", "node/access", "node/membership", "node/state", "proto/iapmesh/v1"},
	"cmd/iapmesh/internal/cli/clitest": {"cmd/iapmesh/internal/cli", "internal/profile"},
	"cmd/iapmesh/internal/usercmd":     {"audit", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/kubeconfig", "cmd/iapmesh/internal/mysqlport", "cmd/iapmesh/internal/pgport", "internal/atomicfile", "internal/credential", "internal/fault", "internal/identity", "internal/text/phrase", "internal/tunnel", "internal/wait", "internal/wire/scheme", "keyring", "node/login", "node/resource", "node/service", "node/userclient"},
	"cmd/iapmesh/internal/configcmd":   {"audit", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/cli/clitest", "internal/fault", "internal/identity", "internal/release/compat", "internal/target", "internal/text/names", "internal/text/phrase", "internal/text/spelling", "internal/text/units", "internal/text/usertext", "internal/wire/scheme", "node/access", "node/nodetest", "node/resource", "policy", "proto/iapmesh/v1"},
	"cmd/iapmesh/internal/auditcmd":    {"audit", "audit/collect", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/cli/clitest", "internal/atomicfile", "internal/auditread", "internal/auditread/recordings", "internal/auditread/replay", "internal/auditread/transcript", "internal/fault", "internal/health", "internal/text/phrase", "internal/text/spelling", "node/access", "proto/iapmesh/v1"},
	"cmd/iapmesh/internal/hostcmd":     {"cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/kubesecret", "cmd/iapmesh/internal/setup", "cmd/iapmesh/internal/setup/oauth2proxy", "internal/atomicfile", "internal/backup", "internal/dev/mesh", "internal/fault", "internal/fetch", "internal/fileformat", "internal/keypair", "internal/profile", "internal/release/compat", "internal/release/migrate", "internal/snapshotfile", "internal/text/phrase", "internal/text/strictyaml", "internal/wait", "keyring", "node", "node/bootstrap", "node/control/restore", "node/identity", "node/resource", "node/state", "proto/iapmesh/v1"},
	"cmd/iapmesh/internal/admincmd":    {"audit", "cmd/iapmesh/internal/cli", "cmd/iapmesh/internal/cli/clitest", "cmd/iapmesh/internal/setup", "internal/auditread", "internal/derive", "internal/fault", "internal/feature", "internal/health", "internal/identity", "internal/keyname", "internal/profile", "internal/revision", "internal/text/phrase", "internal/text/spelling", "internal/text/strictyaml", "internal/text/usertext", "keyring", "node/access", "node/nodetest", "node/resource", "node/state", "proto/iapmesh/v1"},
	// The comparison with the newest release.
	"internal/release/surface":         {},
	"internal/release/surface/compare": {"internal/release/surface"},

	// It drives the binary, as a user does. It parses only the examples of released manuals, and a benchmark
	// seeds sign-ins into a stopped node's store.
	"e2e":                {"internal/profile", "internal/dev/...", "node/resource", "policy", "cluster/store", "node/state", proto, fault},
	"docs":               {"node", "node/resource", "policy", fault}, // its tests hold the guides against the code
	"internal/repocheck": {},
}

// importable are the packages that other modules can import. Once released, their exported names stay: `make
// check` compares them with the newest release. So a new package belongs below internal/, unless it is meant
// as an API.
var importable = []string{
	"audit", "audit/collect", "audit/export", "audit/spool",
	"client",
	"cluster/enroll", "cluster/etcdstore", "cluster/gossip", "cluster/leaderclient", "cluster/peer",
	"cluster/raftstore", "cluster/replica", "cluster/statemap", "cluster/store", "cluster/storetest",
	"docs",
	"keyring", "keyring/kms", "keyring/seal",
	"node", "node/access", "node/acme", "node/assertion", "node/bootstrap", "node/console", "node/control",
	"node/control/provision", "node/control/restore", "node/control/rollout", "node/control/secrets",
	"node/control/txn", "node/denial", "node/identity", "node/login", "node/lostcommits", "node/membership",
	"node/nodetest", "node/page", "node/proxy", "node/resource", "node/rotate", "node/saml",
	"node/secretstore", "node/service", "node/session", "node/signins", "node/state", "node/tracing",
	"node/upstream", "node/userclient",
	"policy",
	"proto/iapmesh/v1",
}

// anyFrom may be imported by every package: the type that names a state of the mesh, the rules for what
// people name, the readers of what they write, the check for files of a newer format, the names of older
// releases, what each release has added, and helpers without state.
var anyFrom = []string{"internal/revision", "internal/text/names", "internal/text/usertext", "internal/fileformat",
	"internal/release/compat", "internal/feature", "internal/text/units", "internal/text/spelling", "internal/keypair", "internal/wait",
	"internal/rpc", "internal/text/phrase", "internal/fallback", "internal/derive", "internal/system", "internal/clock",
	"internal/wire/scheme", "internal/wire/wsframe", "internal/rendezvous"}

// testsFrom may be imported by every test, beside what its package imports and all that lies below that.
var testsFrom = []string{"internal/action", fault, proto, "internal/identity", "internal/dev/...", "internal/testkit/...", "cluster/storetest",
	"cluster/peer", "cluster/raftstore", "node", "node/bootstrap", "node/identity", "node/nodetest",
	"audit/collect", "audit", "cluster/statemap", "internal/backup", "internal/profile", "internal/snapshotfile",
	"node/session", "node/access", "node/signins", "audit/spool", "node/internal/grants", "internal/version"}

func TestArchitecture(t *testing.T) {
	t.Parallel()
	tree, err := readTree(os.DirFS("."))
	if err != nil {
		t.Fatal(err)
	}
	for dir := range mayImport {
		if tree[dir] == nil {
			t.Errorf("%s: has a row in the table, and is not there", dir)
		}
	}
	for _, dir := range importable {
		if !tree.isImportable(dir) {
			t.Errorf("%s: is listed as importable, and is not", dir)
		}
	}
	for _, rule := range rules {
		t.Run(rule.name, func(t *testing.T) {
			t.Parallel()
			for _, finding := range rule.check(tree) {
				t.Error(finding)
			}
		})
	}
}

// Applications import client, so each library that it reaches becomes theirs. No server's library belongs
// here, such as Raft, etcd or Cedar.
func TestClientDependencies(t *testing.T) {
	t.Parallel()
	allowed := []string{module + "/...", "github.com/go-jose/go-jose/v4/...", "github.com/spiffe/go-spiffe/v2/spiffeid",
		"github.com/prometheus/client_golang/prometheus/...", "golang.org/x/...", "google.golang.org/grpc/...",
		"google.golang.org/protobuf/..."}
	reached := []string{"client"}
	for i := 0; i < len(reached); i++ {
		files, err := os.ReadDir(reached[i])
		if err != nil {
			t.Fatal(err)
		}
		for _, file := range files {
			if !strings.HasSuffix(file.Name(), ".go") || strings.HasSuffix(file.Name(), "_test.go") {
				continue
			}
			src, err := readSource(os.DirFS("."), reached[i]+"/"+file.Name())
			if err != nil {
				t.Fatal(err)
			}
			for _, imp := range src.file.Imports {
				if dir, ours := ownPackage(imp); ours && !slices.Contains(reached, dir) {
					reached = append(reached, dir)
				}
				name, _ := strconv.Unquote(imp.Path.Value)
				if host, _, _ := strings.Cut(name, "/"); strings.Contains(host, ".") && !matches(allowed, name) {
					t.Errorf("%s: client would depend on %s", src.at(imp.Pos()), name)
				}
			}
		}
	}
}
