package console

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
)

// The audit log's page shows commands and statements when it is asked for events. docs/ssh.md and
// docs/postgresql.md list their details.

// maxCommand is how many bytes of a command or a statement a row shows.
const maxCommand = 2000

// eventsLink leads to the events of a "user" or a "request". The value is escaped. As q, it would be looked
// for in the text of every event.
func eventsLink(from, of, value string) string {
	return "/audit?answer=event&from=" + from + "&" + of + "=" + value
}

func isResult(r *audit.Record) bool { return r.Detail[audit.DetailEvent] == "result" }

// statementOf is the same for a statement and its result. No node can give a result to that of another.
func statementOf(r *access.Record) [3]string {
	return [3]string{r.Node, r.RequestID, r.Detail["statement"]}
}

// eventCell has the text that the user has sent, and below it all other details.
func eventCell(r *audit.Record) cell {
	event := r.Detail[audit.DetailEvent]
	text, what := "sql", capital(strings.ReplaceAll(event, "_", " "))
	said := []string{audit.DetailEvent, audit.DetailPiece, audit.DetailLast, "channel",
		"account", "server", "masked"}
	switch n := r.Detail["statement"]; {
	case event == "command":
		text = event
	case event == "file":
		text = "path"
	case event == "statement" && n != "":
		what, said = "Statement "+n, append(said, "statement")
	case n != "":
		what, said = what+" of statement "+n, append(said, "statement")
	}
	small := "on " + r.Route
	if server := r.Detail["server"]; server != "" {
		small = "on " + server + " of " + r.Route
	}
	if account := r.Detail["account"]; account != "" {
		small += " as " + account
	}
	if r.Detail["masked"] != "" {
		small += ", with masked literals (owners can see the full text in the recording)"
	}

	for _, name := range slices.Sorted(maps.Keys(r.Detail)) {
		if name != text && !slices.Contains(said, name) && !strings.HasPrefix(name, "content_") {
			small += ", " + strings.ReplaceAll(name, "_", " ") + ": " + r.Detail[name]
		}
	}
	if r.Detail[text] == "" {
		return cell{Text: clip(what), Small: clip(capital(small))}
	}
	return cell{Text: phrase.Clip(r.Detail[text], maxCommand), Code: true, Small: clip(what + " " + small)}
}

// resultCell says what the database has answered, if it is known, and leads to the connection.
func resultCell(e *entry) cell {
	c := cell{Small: "Connection", SmallLink: "/requests/" + url.PathEscape(e.RequestID)}
	switch r := cmp.Or(e.result, e.Record); {
	case !isResult(&r.Record):
	case r.Detail["error"] != "":
		c.State, c.Text = warning, clip(strings.TrimSpace("Error "+r.Detail["error"]+" "+r.Detail["message"]))
	default:
		rows, _ := strconv.ParseUint(r.Detail["rows"], 10, 64) // the gateway writes numbers
		ms, _ := strconv.ParseFloat(r.Detail["duration_ms"], 64)
		c.State, c.Text = good, count(rows, "row")+" in "+took(ms)
	}
	return c
}
