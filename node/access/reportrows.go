package access

import (
	"encoding/csv"
	"io"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Report is the result of an access review.
type Report struct {
	At    time.Time `json:"at"`
	Since time.Time `json:"since"` // the start of the period
	// Incomplete has a sentence for each reason why records or rules are missing.
	Incomplete []string `json:"incomplete,omitempty"`
	Notes      []string `json:"notes"` // what the mesh cannot know
	// Rows lists people, then services, then the rules that nobody used.
	Rows []ReportRow `json:"rows"`
}

// ReportRow is the access that one rule gives one person or service to one route and account. Rows share
// their Grantee and Grant.
type ReportRow struct {
	*Grantee
	*Grant
	Account    string    `json:"account,omitempty"` // the SSH or database account
	LastUsedAt time.Time `json:"last_used_at,omitzero"`
	Used       string    `json:"used"` // whether the access was used in the period
	Note       string    `json:"note,omitempty"`
}

// Grantee is the person or service that has access.
type Grantee struct {
	Kind       string    `json:"kind"`
	Name       string    `json:"name,omitempty"`    // the email address, or else the subject
	Subject    string    `json:"subject,omitempty"` // empty for a person who is known only by email address
	SignedInAt time.Time `json:"signed_in_at,omitzero"`
}

// Grant says what gives access, and who is responsible for it.
type Grant struct {
	Route string `json:"route"`
	Rule  string `json:"rule"` // the policy's ID; empty if a dormant person used a rule that no longer exists
	Why   string `json:"why"`
	// GrantedBy is the administrator who added the rule, or the approvers of the membership. It is "unknown"
	// if the history does not reach back far enough.
	GrantedBy string    `json:"granted_by"`
	GrantedAt time.Time `json:"granted_at,omitzero"`
	GrantedIn string    `json:"granted_in,omitempty"` // the revision or the access request
}

// The values of Grantee.Kind.
const (
	KindPerson  = "person"
	KindService = "service"
	KindRule    = "rule" // the row is about a rule that nobody is known to have used
)

// The values of ReportRow.Used.
const (
	UsedYes     = "yes"
	UsedNo      = "no"
	UsedUnknown = "unknown"
)

// Count returns the number of rows whose Used field has the given value.
func (r *Report) Count(used string) (n int) {
	for i := range r.Rows {
		if r.Rows[i].Used == used {
			n++
		}
	}
	return n
}

// KeepUnused removes the rows that were or may have been used, and adds a note that says so.
func (r *Report) KeepUnused() {
	note := "Only access that is known to be unused is listed."
	if unknown := r.Count(UsedUnknown); unknown > 0 {
		note += " Not listed: " + phrase.Count(unknown, "row") + " whose use is unknown."
	}
	r.Notes = append(r.Notes, note)
	r.Rows = slices.DeleteFunc(r.Rows, func(row ReportRow) bool { return row.Used != UsedNo })
}

// WriteCSV writes the report so that every cell stays text in a spreadsheet. Because the file outlives any
// warning, it starts with rows of kind INCOMPLETE and ends with rows of kind NOTE.
func (r *Report) WriteCSV(w io.Writer) error {
	// Scripts rely on the column order, so add new columns at the end.
	header := []string{"kind", "name", "subject", "route", "account", "rule", "why", "granted_by", "granted_at",
		"granted_in", "last_used_at", "used", "signed_in_at", "note"}
	out := csv.NewWriter(w)
	above, escaped := make([]string, len(header)), make([]string, len(header))
	write := func(cells ...string) {
		for i, text := range cells {
			if text != above[i] { // most cells repeat the cell above
				above[i], escaped[i] = text, auditread.CSVText(text)
			}
		}
		_ = out.Write(escaped) // out.Error reports the first error
	}
	remarks := func(kind string, texts []string) {
		for _, text := range texts {
			cells := make([]string, len(header))
			cells[0], cells[len(cells)-1] = kind, text
			write(cells...)
		}
	}

	write(header...)
	remarks("INCOMPLETE", r.Incomplete)
	var granted, lastUsed, signedIn timeColumn
	for _, row := range r.Rows {
		write(row.Kind, row.Name, row.Subject, row.Route, row.Account, row.Rule, row.Why, row.GrantedBy,
			granted.format(row.GrantedAt), row.GrantedIn, lastUsed.format(row.LastUsedAt), row.Used,
			signedIn.format(row.SignedInAt), row.Note)
	}
	remarks("NOTE", append([]string{"The period is from " + csvTime(r.Since) + " to " + csvTime(r.At) + "."},
		r.Notes...))

	out.Flush()
	return out.Error()
}

// timeColumn formats the times of one column, and remembers the last one.
type timeColumn struct {
	at   time.Time
	text string
}

func (c *timeColumn) format(at time.Time) string {
	if !at.Equal(c.at) {
		c.at, c.text = at, csvTime(at)
	}
	return c.text
}

func csvTime(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return phrase.Time(t)
}
