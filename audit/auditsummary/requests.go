package auditsummary

import (
	"cmp"
	"net/http"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

// The reason in a count of refusals is the code with which the proxy responded.
const (
	codeUnauthenticated = "unauthenticated"
	codeInvalidToken    = "invalid_token"
)

// Protocol returns the display name of a scheme in package scheme, or "" for any other name.
func Protocol(name string) string {
	switch name {
	case scheme.TCP:
		return "TCP tunnel"
	case scheme.SSH:
		return "SSH"
	case scheme.Postgres:
		return "PostgreSQL"
	case scheme.MySQL:
		return "MySQL"
	}
	return ""
}

// Revocation returns "blocked", "signed out" or "revoked" for the refusal of a revoked credential, and
// otherwise "".
func Revocation(r *audit.Record) string {
	switch {
	case r.Decision != audit.Deny || r.Detail[diag.DetailCause] != diag.CauseRevoked:
		return ""
	case r.Detail[auditfacts.DetailBlocked] != "":
		return "blocked"
	case r.Detail[auditfacts.DetailSignedOut] != "":
		return "signed out"
	}
	return "revoked"
}

// request names a request or connection, without saying whether it was allowed.
func (s *summary) request() string {
	r := s.record
	protocol, account := Protocol(scheme.Of(r.Destination).Name), optional(" as ", s.field("account"))
	target := clip(cmp.Or(r.Route, r.Host))

	switch {
	case s.field(audit.DetailLoginCheck) != "":
		return "Login check" + optional(" of ", target) + account
	case r.Method == http.MethodConnect && r.Path == "":
		return cmp.Or(protocol, "Connection") + optional(" to ", target) + optional("/", s.field("server")) +
			account
	case s.field("tool") != "":
		return "MCP tool " + s.field("tool") + optional(" on ", target)
	case s.field("mcp_method") != "":
		return "MCP " + s.field("mcp_method") + optional(" on ", target)
	case r.Method == "":
		return "Request" + optional(" to ", target)
	}
	return clip(r.Method) + optional(" ", clip(r.Host+r.Path)) + optional(": ", s.field("command"))
}

func (s *summary) outcome() string {
	if s.record.Method == "" { // release 0.6 and earlier do not repeat the request
		return "End of a request" + optional(" to ", clip(s.record.Route))
	}
	return "End of " + s.request()
}

func (s *summary) signIn() string {
	target := optional(" to ", cmp.Or(s.field("target"), clip(s.record.Host)))
	switch {
	case !s.succeeded():
		return "Tried to sign in" + target
	case s.is("by", "host"): // the application's host took over a sign-in that has its own record
		return "Carried the sign-in over" + target
	case s.is("by", "command line"):
		return "Signed in from the command line" + optional(" with ", s.field("provider"))
	}
	return "Signed in" + target + optional(" with ", s.field("provider")) +
		optional(" for the MCP client ", s.field("client"))
}

func (s *summary) signOut() string {
	host := optional(" of ", clip(s.record.Host))
	if !s.succeeded() {
		return "Tried to sign out" + host
	}
	return "Signed out" + host + optional(" in ", s.field("ended"))
}

// counted describes a record that counts requests or calls instead of listing them.
func (s *summary) counted() string {
	span := cmp.Or(s.record.Refusals, &audit.Span{Count: 1})
	times := when(span.Count != 1, " "+phrase.Count(span.Count, "time"))
	switch {
	case s.field("action") != "":
		return s.attempt() + times
	case s.field("call") != "":
		return s.deniedCall() + times
	}

	requests := phrase.Count(span.Count, "request") + optional(" to ", clip(cmp.Or(s.record.Route, span.Route)))
	switch span.Reason {
	case auditfacts.ReasonSignIn:
		return requests + " redirected to sign in"
	case diag.CauseRevoked:
		return requests + " with a revoked credential"
	case codeUnauthenticated:
		return requests + " without a session"
	case codeInvalidToken:
		return requests + " with an invalid token"
	case diag.CauseRateLimited:
		return requests + " over the rate limit"
	}
	return requests + " refused"
}

// event describes an event within a connection. A gateway records what the user asked for before the server
// answers, so the sentence does not claim that it succeeded. The events are listed in docs/ssh.md,
// docs/postgresql.md and docs/mysql.md.
func (s *summary) event() string {
	if text := cmp.Or(s.sessionEvent(), s.databaseEvent()); text != "" {
		return text
	}
	return "Recorded the event " + s.field(audit.DetailEvent)
}

func (s *summary) sessionEvent() string {
	switch s.field(audit.DetailEvent) {
	case "command":
		return "Sent a command" + optional(": ", s.field("command")+optional(" ", s.field("argument")))
	case "shell":
		return "Requested a shell"
	case "subsystem":
		return "Requested " + named("a subsystem", s.field("subsystem"))
	case "exit":
		return "The program exited" + optional(" with status ", s.field("status")) +
			optional(" on signal ", s.field("signal"))
	case "file":
		return "Asked to " + s.fileOperation()
	case "forward":
		return "Asked to forward a connection" + optional(" to ", s.field("target"))
	case "listen":
		return "Asked the server to listen" + optional(" on ", s.field("address"))
	case "agent":
		return "Offered an SSH agent"
	case "incoming":
		return "The server opened a connection" + optional(" to the user's ", s.field("to"))
	case "refused":
		return "The proxy refused a request" + optional(": ", s.field("reason"))
	case audit.EventOutput:
		return "Recorded output"
	case audit.EventInput:
		return "Recorded input"
	case audit.EventResize:
		return "Set the terminal's size"
	case audit.EventCut:
		return "Further content was not recorded"
	case audit.EventEnd:
		return "The recording ended"
	}
	return ""
}

// fileOperation describes an SFTP request, beginning with a verb.
func (s *summary) fileOperation() string {
	path, to := cmp.Or(s.field("path"), "a file"), s.field("to")

	switch action := s.field("action"); action {
	case "open":
		return "open " + path + when(s.field("access") != "", " for "+s.field("access")+" access")
	case "mkdir":
		return "create the directory " + path
	case "rmdir":
		return "remove the directory " + path
	case "setstat":
		return "change the attributes of " + path
	case "symlink", "link":
		return "create a " + action + " between " + path + optional(" and ", to)
	case "extension":
		return "use " + named("an SFTP extension", s.field("name"))
	default: // remove and rename
		return cmp.Or(action, "access") + " " + path + optional(" to ", to)
	}
}

func (s *summary) databaseEvent() string {
	statement, sql := named("a statement", s.field("statement")), optional(": ", s.field("sql"))
	process := named("a process", s.field("process"))

	switch s.field(audit.DetailEvent) {
	case "connect":
		return "Asked to connect to the database" + optional(": ", s.field("settings"))
	case "logged_in":
		return "Logged in to the database" + optional(" as process ", s.field("process"))
	case "statement":
		return "Sent " + statement + sql
	case "prepare":
		return "Asked to prepare " + statement + sql
	case "more":
		return "Continued " + statement + optional(": ", cmp.Or(s.field("sql"), s.field("argument"),
			s.field("settings")))
	case "fetch":
		return "Asked for more rows" + optional(" from ", s.field("portal")) + sql
	case "function":
		return "Asked to call " + named("a function", s.field("oid"))
	case "parameters":
		return "Recorded the parameters of " + statement
	case "full_text":
		return "Recorded the full text of " + statement
	case "result":
		if s.field("error") != "" {
			return "Error " + s.field("error") + " in " + statement + optional(": ", s.field("message"))
		}
		return "Result of " + statement + when(s.field("rows") != "", ": "+s.count("rows", "row"))
	case "cancel_request":
		return "Asked to cancel " + process
	case "cancel":
		return "The proxy forwarded a request to cancel " + process
	case "not_cancelled":
		return "A request to cancel " + process + " failed" + optional(": ", s.field("message"))
	}
	return ""
}
