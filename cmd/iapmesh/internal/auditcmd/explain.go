package auditcmd

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/charmbracelet/x/ansi"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// explain prints a summary of a request, and then its records.
func (p *recordPrinter) explain(answers []*iapmeshv1.QueryResponse) error {
	var records []audit.Record
	for _, r := range answers {
		record, err := audit.Decode(r.Record)
		if err != nil {
			return err
		}
		if !record.IsReading() { // skip reads of a recording, whose request ID may be shortened
			records = append(records, record)
		}
	}

	multipleRequests := slices.ContainsFunc(records, func(r audit.Record) bool { return r.RequestID != records[0].RequestID })
	if text := summaryOf(records); text != "" && !multipleRequests {
		lines := p.paragraph(cli.Bold, text)
		if known := userFacts(records); known != "" {
			lines += p.paragraph(cli.Plain, known)
		}
		if _, err := fmt.Fprintln(p.c.Stdout, lines); err != nil {
			return err
		}
	}

	for _, r := range answers {
		if err := p.print(r); err != nil {
			return err
		}
	}
	if err := p.finish(); err != nil {
		return err
	}

	if len(records) > 0 && !multipleRequests && strings.HasPrefix(records[0].Detail["action"], "access.") {
		p.c.Note("To see all activity under this membership: iapmesh query audit "+
			"--membership %s", shell.Quote(records[0].RequestID))
	}
	return nil
}

// paragraph formats a sentence as one line. Above a table, it wraps the sentence to the table's width.
func (p *recordPrinter) paragraph(style cli.Style, text string) string {
	if p.table == nil {
		return p.paint(style, escape.Line(text)) + "\n"
	}

	var out strings.Builder
	lines := strings.Join(cli.Wrap(escape.Line(text), tableWidth), "\n")
	for line := range strings.SplitSeq(ansi.Hardwrap(lines, tableWidth, true), "\n") {
		out.WriteString(p.paint(style, line) + "\n")
	}
	return out.String()
}

// userFacts describes what the mesh knew about a denied user. It returns "" if the records have no such
// information.
func userFacts(records []audit.Record) string {
	for _, r := range records {
		who := r.Actor
		if who.SignedInAt.IsZero() {
			continue
		}
		provider, _, _ := strings.Cut(who.Subject, "/")
		return fmt.Sprintf("They signed in with %s at %s. Their groups, as reported by %s at %s: %s.", provider,
			phrase.Time(who.SignedInAt), provider, phrase.Time(who.CheckedAt),
			access.GroupsText(who.Groups))
	}
	return ""
}

// summaryOf returns one sentence that states who was denied or allowed, where and why. It returns "" if no
// record contains a decision.
func summaryOf(records []audit.Record) string {
	text := ""
	for _, r := range records {
		facts := auditfacts.Of(&r)
		who := cmp.Or(facts.Email, facts.Subject, "a user who is not signed in")
		where := strings.TrimSpace(r.Method+" "+r.Host+r.Path) + access.OperationText(&r)
		if target := r.Detail["target"]; r.Kind == audit.KindSignIn && target != "" {
			where = "the sign-in to " + target
		}

		switch {
		case r.Decision == audit.Deny:
			return fmt.Sprintf("%s was refused at %s: %s", who, where, r.Reason)
		case r.Decision == audit.Allow:
			text = fmt.Sprintf("%s was allowed at %s: %s", who, where, cmp.Or(r.Reason, string(r.Kind)))
		case r.Kind == audit.KindOutcome && text != "" && r.Cause() == diag.CauseIdleTimeout:
			return text + "; later, the connection was " + r.Reason
		case r.Kind == audit.KindOutcome && text != "" && r.Reason != "":
			return fmt.Sprintf("%s; but the response was %d: %s", text, r.Status, r.Reason)
		}
	}
	return text
}
