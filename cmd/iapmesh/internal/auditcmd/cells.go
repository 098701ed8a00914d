package auditcmd

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/auditfacts"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
)

// The functions in this file word the cells of a requestTable, in the terms of the console's audit page. The
// most important words come first, because a cell may be truncated.

// whoText returns who acted and their source address, such as "ana@example.com 203.0.113.7".
func whoText(r *audit.Record, nodeName func(string) string) string {
	facts := auditfacts.Of(r)
	who := cmp.Or(facts.Email, facts.Subject)
	if id, isNode := strings.CutPrefix(who, "node/"); isNode {
		who = nodeName(id)
	}
	if who == "" && facts.CallerKey != "" {
		who = "key/" + facts.CallerKey
	}
	return strings.TrimSpace(who + " " + auditread.SourceText(&facts))
}

func activityCell(e *entry) cli.Cell {
	r := e.last()
	switch {
	case r.IsEvent():
		return cli.Cell{Text: eventText(r)}
	case len(e.hops) > 0:
		return cli.Cell{Text: requestText(r)}
	}

	switch span := cmp.Or(r.Gap, r.Refusals, &audit.Span{}); r.Kind {
	case audit.KindSignIn:
		return cli.Cell{Text: withPart("Sign-in", " at ", r.Host)}
	case audit.KindSignOut:
		return cli.Cell{Text: withPart("Sign-out", " at ", r.Host)}
	case audit.KindGroups:
		return cli.Cell{Text: "Recorded groups: " + access.GroupsText(r.Actor.Groups)}
	case audit.KindRun:
		return cli.Cell{Text: "The node started"}
	case audit.KindGap:
		lost := phrase.Count(span.Count, "record") + " lost"
		return cli.Cell{Text: withPart(lost, ": ", span.Reason), Style: cli.Red}
	case audit.KindForged:
		return cli.Cell{Text: "A forged record", Style: cli.Red}
	case audit.KindRefusals:
		return cli.Cell{Text: countText(r, span.Count)}
	}
	return cli.Cell{Text: actionText(r)}
}

func actionText(r *audit.Record) string {
	return strings.Join(append([]string{auditfacts.Of(r).Action}, details(r)...), " ")
}

// countText describes attempts that were counted instead of recorded, such as "6 requests to billing".
func countText(r *audit.Record, count uint64) string {
	switch {
	case r.Detail["call"] != "":
		return phrase.Count(count, "administrative call") + ": " + r.Detail["call"]
	case r.Detail["action"] != "":
		return phrase.Count(count, "attempt") + ": " + r.Detail["action"]
	}
	return withPart(phrase.Count(count, "request"), " to ", r.Route)
}

// isConnection reports whether a decision or an outcome is about a tunnel.
func isConnection(r *audit.Record) bool { return r.Method == http.MethodConnect && r.Path == "" }

// requestText describes a request or a connection, given its decision or its outcome.
func requestText(r *audit.Record) string {
	target := withPart(cmp.Or(r.Route, r.Host), "/", r.Detail["server"])
	switch {
	case r.Detail[audit.DetailLoginCheck] != "":
		return withPart("Login check of "+target, " as ", r.Detail["account"])
	case isConnection(r):
		return withPart("Connection to "+target, " as ", r.Detail["account"])
	case r.Detail["mcp_method"] == "resources/read" && r.Detail["tool"] != "resources/read":
		return "MCP page of tool " + r.Detail["tool"] + " on " + target
	case r.Detail["tool"] != "":
		return "MCP tool " + r.Detail["tool"] + " on " + target
	case r.Detail["mcp_method"] != "":
		return "MCP " + r.Detail["mcp_method"] + " on " + target
	case r.Method == "" && r.Path == "": // an outcome from an older release
		return withPart("Request", " to ", target)
	}
	return strings.TrimSpace(r.Method + " " + r.Host + r.Path)
}

// eventText describes a statement, command or other event, such as "orders: DROP TABLE t".
func eventText(r *audit.Record) string {
	d := r.Detail
	what := d["sql"]
	if d[audit.DetailEvent] == "command" {
		what = d["command"]
	}
	if d["masked"] != "" {
		what = "(masked) " + what
	}

	if what == "" {
		what = d[audit.DetailEvent]
		routine := []string{audit.DetailEvent, audit.DetailPiece, audit.DetailLast, "channel", "account", "server"}
		for _, name := range slices.Sorted(maps.Keys(d)) {
			if !slices.Contains(routine, name) && !strings.HasPrefix(name, "content_") {
				what += " " + name + "=" + d[name]
			}
		}
	}
	return withPart(r.Route, "/", d["server"]) + ": " + what
}

// answerCell shows how a request or an action ended: green if it succeeded, yellow if it failed, and red if
// it was refused.
func answerCell(e *entry) cli.Cell {
	r := e.first
	facts := auditfacts.Of(r)
	switch {
	case r.Kind == audit.KindForged: // the record's content cannot be trusted
		return cli.Cell{}
	case r.IsEvent():
		return resultCell(cmp.Or(e.result, r))
	case len(e.hops) > 0:
		return requestAnswer(e)
	case facts.Result == auditfacts.Refused:
		return cli.Cell{Text: withPart("Refused", ": ", reasonText(r, &facts)), Style: cli.Red}
	case r.Refusals != nil: // a count of requests that were not refusals
		return cli.Cell{Text: reasonText(r, &facts)}
	case facts.Change:
		return cli.Cell{Text: "Done", Style: cli.Green}
	case facts.Decision == audit.Allow:
		return cli.Cell{Text: "Allowed", Style: cli.Green}
	}
	return cli.Cell{}
}

// reasonText returns a record's reason. The reason of a count can be a code, such as invalid_token.
func reasonText(r *audit.Record, facts *auditfacts.Facts) string {
	if r.Refusals != nil {
		return strings.ReplaceAll(facts.Reason, "_", " ")
	}
	return facts.Reason
}

func requestAnswer(e *entry) cli.Cell {
	if refusal := e.refusal(); refusal != nil {
		return cli.Cell{Text: refusalText(e, refusal), Style: cli.Red}
	}

	response, interruption := e.response(), e.interruption()
	if response.Detail[auditfacts.DetailDenied] != "" { // the search found only the outcome
		return cli.Cell{Text: withStatus("Refused", response), Style: cli.Red}
	}

	verdict, failed := "Allowed", "Allowed, failed"
	if e.last().Decision != audit.Allow { // without the decision, the row can only say how the request ended
		verdict, failed = "Ended", "Failed"
	}

	lasts := isConnection(e.first) || response.Status == http.StatusSwitchingProtocols
	switch {
	case response.Status >= http.StatusInternalServerError,
		lasts && response.Status >= http.StatusMultipleChoices:
		return cli.Cell{Text: withStatus(failed, response), Style: cli.Yellow}
	case interruption != nil && interruption.Cause() == diag.CauseIdleTimeout:
		return cli.Cell{Text: verdict + ", idle timeout", Style: cli.Green}
	case interruption != nil:
		return cli.Cell{Text: verdict + ", cut off: " + causeText(interruption), Style: cli.Yellow}
	case lasts:
		return cli.Cell{Text: verdict, Style: cli.Green}
	}
	return cli.Cell{Text: withStatus(verdict, response), Style: cli.Green}
}

func refusalText(e *entry, refusal *audit.Record) string {
	switch {
	case refusal == e.first:
		return withPart("Refused", ": ", causeText(refusal))
	case refusal == e.hopAt(refusal.Node).account:
		return "Account refused"
	}
	return "Allowed, then refused" // the row must not hide that the first proxy allowed the request
}

// causeText says why a request was refused or cut off, in a word or two if the cause has a code.
func causeText(r *audit.Record) string {
	if cause := r.Cause(); cause != "" && cause != diag.CauseOther {
		return strings.ReplaceAll(cause, "_", " ")
	}
	return r.Reason
}

// resultCell shows a statement's result, or that a gateway refused something. It is empty for other events.
func resultCell(r *audit.Record) cli.Cell {
	switch {
	case r.Detail[audit.DetailEvent] == "refused":
		return cli.Cell{Text: "Refused", Style: cli.Red}
	case !isResult(r):
		return cli.Cell{}
	case r.Detail["error"] != "":
		return cli.Cell{Text: withPart("Error "+r.Detail["error"], " ", r.Detail["message"]), Style: cli.Yellow}
	}

	rows, _ := strconv.ParseUint(r.Detail["rows"], 10, 64) // the gateway always writes a number
	return cli.Cell{Text: phrase.Count(rows, "row"), Style: cli.Green}
}

func withStatus(text string, r *audit.Record) string {
	if r.Status == 0 {
		return text
	}
	return fmt.Sprintf("%s (%d)", text, r.Status)
}

// withPart appends a separator and a part to text, unless the part is empty.
func withPart(text, separator, part string) string {
	if part == "" {
		return text
	}
	return text + separator + part
}
