package auditcmd

import (
	"cmp"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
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

// activityCell says what happened, in the same sentence as the console. A statement or command has no
// introduction, which would leave little room for its text.
func activityCell(e *entry, names auditsummary.Names) cli.Cell {
	r := e.last()
	c := cli.Cell{Text: auditsummary.Of(r, names)}

	switch event := r.Detail[audit.DetailEvent]; {
	case r.Kind == audit.KindGap || r.Kind == audit.KindForged:
		c.Style = cli.Red
	case r.IsEvent() && (event == "statement" || event == "command"):
		target := withPart(r.Route, "/", r.Detail["server"])
		if r.Detail["masked"] != "" {
			target += " (masked)"
		}
		c.Text = target + ": " + cmp.Or(r.Detail["sql"], r.Detail["command"])
	}
	return c
}

// isConnection reports whether a decision or an outcome is about a tunnel.
func isConnection(r *audit.Record) bool { return r.Method == http.MethodConnect && r.Path == "" }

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
	case auditsummary.Revocation(r) != "":
		return cli.Cell{Text: "Refused: " + causeText(r), Style: cli.Red}
	case facts.Result == auditfacts.Refused:
		return cli.Cell{Text: withPart("Refused", ": ", facts.Reason), Style: cli.Red}
	case facts.Change:
		return cli.Cell{Text: "Done", Style: cli.Green}
	case facts.Decision == audit.Allow:
		return cli.Cell{Text: "Allowed", Style: cli.Green}
	}
	return cli.Cell{}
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

	longLived := isConnection(e.first) || response.Status == http.StatusSwitchingProtocols
	switch {
	case response.Status >= http.StatusInternalServerError,
		longLived && response.Status >= http.StatusMultipleChoices:
		return cli.Cell{Text: withStatus(failed, response), Style: cli.Yellow}
	case interruption != nil && interruption.Cause() == diag.CauseIdleTimeout:
		return cli.Cell{Text: verdict + ", idle timeout", Style: cli.Green}
	case interruption != nil:
		return cli.Cell{Text: verdict + ", cut off: " + causeText(interruption), Style: cli.Yellow}
	case longLived:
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

// causeText says why a request was refused or cut off, by its short code if it has one.
func causeText(r *audit.Record) string {
	if text := auditsummary.Revocation(r); text != "" {
		return text
	}
	if cause := r.Cause(); cause != "" && cause != diag.CauseOther {
		return cause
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
