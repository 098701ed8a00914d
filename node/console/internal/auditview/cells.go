package auditview

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// Columns are the columns of a table that AddRow fills.
var Columns = []string{"Time", "Who", "Activity", "Answer", "Where"} // read-only

// KindFailure marks an outcome record that gets its own row on the audit page. It is never stored.
const KindFailure audit.Kind = "failure"

// AddRow appends an entry to a table.
func AddRow(r *web.Request, t *ui.Table, e *Entry) {
	record := &e.Record.Record
	at := ui.Cell{Text: ui.Clock(record.Time), Small: ui.Day(record.Time, r.Now())}
	facts := auditfacts.Of(record)
	where := ui.Cell{Text: r.NodeName(record.Node), Small: record.Region}
	if e.relayed != nil {
		where.Small = "forwarded to " + r.NodeName(e.relayed.Node)
	}
	if facts.ServingKey != "" {
		where.Small += ", key " + cmp.Or(keyName(r, facts.ServingKey), facts.ServingKey)
	}

	activity, answer := activityCell(r, e), answerCell(e)
	activity.Fold = followUpsFold(r, e)
	switch {
	case record.IsEvent(): // its answer links to the connection
		activity.SmallLink = RecordURL(e.Record)
	case answer.SmallLink == "":
		answer.Small, answer.SmallLink = cmp.Or(answer.Small, "Details"), RecordURL(e.Record)
	}
	t.Add(at, whoCell(r, &facts), activity, answer, where)
}

// RecordURL returns the URL of the page with all fields of a record. It includes the record's time, because
// aggregators cannot look up a record by its ID.
func RecordURL(r *access.Record) string {
	return "/audit/record?" + url.Values{"id": {r.ID}, "at": {r.Time.UTC().Format(time.RFC3339Nano)}}.Encode()
}

// Sentence describes a record, with the current names of its keys, nodes and users.
func Sentence(r *web.Request, record *audit.Record) string {
	return auditsummary.Of(record, auditsummary.Names{
		Key:  func(id string) string { return keyName(r, id) },
		Node: r.NodeName,
		User: func(subject string) string { return r.UserCell(subject).Text },
	})
}

// whoCell shows who acted, their source address, and the key with which they authenticated.
func whoCell(r *web.Request, facts *auditfacts.Facts) ui.Cell {
	c := ui.Cell{Text: cmp.Or(facts.Email, facts.Subject), Small: auditread.SourceText(facts)}
	if id, isNode := strings.CutPrefix(facts.Subject, "node/"); isNode {
		c.Text = r.NodeName(id)
	}

	switch key := facts.CallerKey; {
	case key == "":
	case c.Text == "" || c.Text == "key/"+key:
		c.Text = "Key " + keyText(r, key)
	default:
		c.Small = strings.TrimSpace(c.Small + " with key " + keyText(r, key))
	}
	return c
}

// withSize adds the size of an allowed request to its activity cell, because the Answer column is too narrow
// for it.
func withSize(c ui.Cell, e *Entry) ui.Cell {
	size := auditread.SizeText(&cmp.Or(e.end, e.Record).Record)
	if size != "" && !e.refused() && !isConnection(&e.Record.Record) {
		c.Small = strings.TrimPrefix(c.Small+", "+size, ", ")
	}
	return c
}

// keyName returns the name of a key, or "" if the key is not in the keyring.
func keyName(r *web.Request, id string) string {
	if k := r.View.Keyring.Keys[id]; k != nil {
		return k.Name
	}
	return ""
}

// keyText shows a key's name and ID, because several keys can have the same name.
func keyText(r *web.Request, id string) string {
	if name := keyName(r, id); name != "" {
		return name + " (" + id + ")"
	}
	return ui.Clip(id)
}

func activityCell(r *web.Request, e *Entry) ui.Cell {
	record := &e.Record.Record
	switch {
	case record.Kind == audit.KindDecision:
		return withSize(requestCell(e, r.View.Config.Route(record.Route)), e)
	case record.Kind == KindFailure:
		return ui.Cell{Text: "Request to " + ui.Clip(record.Route), Small: ui.Clip(record.Reason)}
	case record.IsEvent():
		return eventCell(record)
	}

	c := ui.Cell{Text: Sentence(r, record)}
	switch record.Kind {
	// Older nodes use this kind for every page that they serve themselves, not only for sign-ins.
	case audit.KindSignIn:
		c.Text = cmp.Or(ui.Clip(ownPageWords(record)), c.Text)
	case audit.KindGap, audit.KindForged:
		c.State = ui.Bad
	case audit.KindGroups:
		c.Small = ui.Clip(access.GroupsText(record.Actor.Groups))
	default:
		c.Small = targetIDs(record)
		if id := record.Detail["request"]; record.IsReading() && collect.CheckRequestID(id) == nil {
			c.Link = "/requests/" + id
		}
	}
	return c
}

// targetIDs returns the IDs behind the names in a sentence. Several keys can have the same name, and several
// accounts the same email address.
func targetIDs(record *audit.Record) string {
	switch facts := auditfacts.Of(record); {
	case len(facts.TargetKeys) > 0:
		return ui.Clip(ui.Plural(len(facts.TargetKeys), "Key ", "Keys ") + ui.List(facts.TargetKeys))
	case facts.Target != "" && len(facts.TargetEmails) > 0:
		return ui.Clip("Account " + facts.Target)
	}
	return ""
}

func answerCell(e *Entry) ui.Cell {
	r, end := e.Record, cmp.Or(e.end, e.Record)
	if e.refused() {
		r = e.last()
	}
	longLived := isConnection(&r.Record) || e.status() == http.StatusSwitchingProtocols
	facts := auditfacts.Of(&r.Record)

	var c ui.Cell
	switch failure, cause := e.failure(); {
	case r.Kind == audit.KindForged: // the record's content cannot be trusted
		return c
	case r.Kind == KindFailure:
		return ui.Cell{State: ui.Warn, Text: "Failed", Small: ui.Number(r.Status) + " in " + took(r.DurationMS),
			SmallLink: "/requests/" + url.PathEscape(r.RequestID)}
	case r.IsEvent():
		return resultCell(e)
	case r == e.relayed: // the row must not hide that the first proxy allowed it
		c = ui.Cell{State: ui.Bad, Text: "Allowed, then refused"}
	case r == e.account:
		c = ui.Cell{State: ui.Bad, Text: "Account refused"}
	case auditfacts.CountsSignIns(&r.Record):
		c = ui.Cell{State: ui.Off, Text: "Redirected"}
	case facts.Session != "" && auditsummary.Revocation(&r.Record) != "":
		c = ui.Cell{State: ui.Bad, Text: "Refused: " + auditsummary.Revocation(&r.Record)}
	case facts.Result == auditfacts.Refused:
		c = ui.Cell{State: ui.Bad, Text: "Refused", Small: ui.Clip(ui.DurationsInWords(facts.Reason))}
	case facts.Change:
		return ui.Cell{State: ui.OK, Text: "Done"}
	case r.Decision != audit.Allow:
	case longLived && e.status() >= http.StatusMultipleChoices:
		c = ui.Cell{State: ui.Warn, Text: "Allowed, not connected", Small: ui.Clip(failure)}
	case longLived && cause == diag.CauseIdleTimeout:
		c = ui.Cell{State: ui.OK, Text: "Allowed, closed when idle", Small: ui.Clip(failure)}
	case longLived && failure != "":
		c = ui.Cell{State: ui.Warn, Text: "Allowed, then closed", Small: ui.Clip(failure)}
	case failure != "": // the request failed or was interrupted
		c = ui.Cell{State: ui.Warn, Text: "Allowed, not completed"}
	case e.status() >= http.StatusInternalServerError:
		c = ui.Cell{State: ui.Warn, Text: "Allowed, then failed"}
	default:
		c = ui.Cell{State: ui.OK, Text: "Allowed"}
	}

	if end.DurationMS != 0 && r.Decision != audit.Deny && !longLived && end.Status != 0 {
		c.Small = fmt.Sprintf("%d in %s", end.Status, took(end.DurationMS))
	}
	if r.Kind == audit.KindDecision && r.RequestID != "" {
		c.SmallLink = "/requests/" + url.PathEscape(r.RequestID)
		if r.Decision == audit.Deny && (r.Route != "" || c.Small == "") {
			c.Small = "Why?"
		}
		c.Small = cmp.Or(c.Small, "Details")
	}
	return c
}

// took formats a request's duration, which can be hours for a stream or a connection.
func took(ms float64) string { return phrase.Short(time.Duration(ms * float64(time.Millisecond))) }

// maxCommand is the maximum number of bytes of a command or statement shown in a row.
const maxCommand = 2000

func isResult(r *audit.Record) bool { return r.Detail[audit.DetailEvent] == "result" }

// statementOf returns the key that pairs a statement with its result. The key includes the node, so that
// other nodes cannot forge a result.
func statementOf(r *access.Record) [3]string {
	return [3]string{r.Node, r.RequestID, r.Detail["statement"]}
}

// eventCell shows a command or statement as code, and any other event as a sentence. The line below says
// where it ran.
func eventCell(r *audit.Record) ui.Cell {
	where := "on " + r.Route
	if server := r.Detail["server"]; server != "" {
		where = "on " + server + " of " + r.Route
	}
	if account := r.Detail["account"]; account != "" {
		where += " as " + account
	}
	if times := r.Detail["times"]; times != "" {
		where += ", " + times + " times"
	}
	if r.Detail["masked"] != "" {
		where += ", with masked literals (owners can see the full text in the recording)"
	}

	event, code := r.Detail[audit.DetailEvent], r.Detail["sql"]
	if event == "command" {
		code = r.Detail["command"]
		if argument := r.Detail["argument"]; argument != "" {
			code += " " + argument
		}
	}
	if code == "" {
		return ui.Cell{Text: auditsummary.Of(r, auditsummary.Names{}), Small: ui.Clip(ui.Capitalize(where))}
	}

	what := ui.Capitalize(strings.ReplaceAll(event, "_", " "))
	switch n := r.Detail["statement"]; {
	case n == "":
	case event == "statement":
		what += " " + n
	default:
		what += " of statement " + n
	}
	return ui.Cell{Text: phrase.Clip(code, maxCommand), Code: true, Small: ui.Clip(what + " " + where)}
}

// resultCell shows a statement's result, if it is known, and links to the connection.
func resultCell(e *Entry) ui.Cell {
	c := ui.Cell{Small: "Connection", SmallLink: "/requests/" + url.PathEscape(e.RequestID)}
	switch r := cmp.Or(e.result, e.Record); {
	case !isResult(&r.Record):
	case r.Detail["error"] != "":
		c.State, c.Text = ui.Warn, ui.Clip(strings.TrimSpace("Error "+r.Detail["error"]+" "+r.Detail["message"]))
	default:
		rows, _ := strconv.ParseUint(r.Detail["rows"], 10, 64) // the gateway always writes a number
		ms, _ := strconv.ParseFloat(r.Detail["duration_ms"], 64)
		c.State, c.Text = ui.OK, ui.Count(rows, "row")+" in "+took(ms)
	}
	return c
}
