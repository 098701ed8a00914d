package console

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/page"
)

// What pages are made of; pages/parts.html shows each.

// The states. Each has a colour and a shape, and always comes with a word.
const (
	good    = "ok"
	warning = "warn"
	bad     = "bad"
	off     = "off"
)

// cell is a short text, perhaps with a state, a link, and a second line.
type cell struct {
	Text, Link, State string
	Small, SmallLink  string
	Code              bool // Text is an id or an address
	Copy              bool // and has a button that copies it
	Wraps             bool // also if it is short
	Action            *action
	Label             string // of its column, or of a fact
	Number            bool   // its column has numbers
	Current           bool   // in the navigation

	// Lists below Text.
	Hosts      []hostLine
	Rules      []ruleSummary
	Conditions []string
}

// Short reports whether the text is better not broken: a name, a time, or a few words.
func (c cell) Short() bool { return !c.Wraps && len(page.Plain(c.Text)) <= 28 }

// table shows its Empty sentence while it has no rows. The first cell of a row says what the row is about.
type table struct {
	ID, Caption, Empty string
	Columns            []string // one that begins with # has numbers
	Rows               []row
	Pages              *pager
}

type row struct {
	Cells []cell
	Gone  bool // it no longer matters
}

// Heads are the cells above the rows.
func (t *table) Heads() []cell {
	var out []cell
	for _, name := range t.Columns {
		label, number := strings.CutPrefix(name, "#")
		out = append(out, cell{Text: label, Number: number})
	}
	return out
}

func (t *table) add(cells ...cell) *row {
	for i, head := range t.Heads() {
		c := &cells[i]
		c.Label, c.Number, c.Text, c.Small = head.Text, head.Number, printable(c.Text), printable(c.Small)
	}
	t.Rows = append(t.Rows, row{Cells: cells})
	return &t.Rows[len(t.Rows)-1]
}

// action is a button. With Do, it sends a form to URL; otherwise it is a link.
type action struct {
	Text, URL, Class string
	Do, Value        string // the fields do and value of the form
	Hidden           string // completes Text for those who do not see the row
	Note             string // what will happen
}

// The classes of a button that takes access away: where it is one of several things to do, and on the page
// that asks for it.
const (
	dangerous = "quiet stop"
	final     = "stop"
)

// problem says what happened, what that means, and what to do.
type problem struct {
	Title, Meaning, Do string
	Command            string
	Link               cell
	Urgent             bool
}

// ways are the choices before a change that needs thought: the data of the template of the same name.
type ways struct {
	URL, Reason string
	Ways        []way
	Back        cell
	Needs       string // why there are no buttons
	Done        bool   // the change is made: only Back is shown
}

type way struct {
	Title, For string
	Effects    []cell
	Button     *action // nil: this way is closed
}

// fill shows the nodes that have done something, and those that have not.
type fill struct {
	ID, Heading, Advice string
	Done, All           int
	Nodes               []filling
	More                int // that are done, and not shown
}

type filling struct{ Name, Region, Class, State, Text string }

// How far a node is.
const (
	late    = "late"
	waiting = ""
	filled  = "in"
)

// maxFilled is how many nodes that are done a fill shows.
const maxFilled = 24

// add puts nodes that are late first.
func (f *fill) add(n *keyring.Node, class, text string) {
	states := map[string]string{late: warning, waiting: off, filled: good}
	next := filling{n.Name, n.Region, class, states[class], text}
	f.All++
	if class == filled {
		f.Done++
	}
	switch {
	case class == late:
		f.Nodes = slices.Insert(f.Nodes, 0, next)
	case class == filled && f.Done > maxFilled:
		f.More++
	default:
		f.Nodes = append(f.Nodes, next)
	}
}

// printable replaces characters with which somebody else's text could hide or reorder what an administrator
// reads.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) && r != '\n' || unicode.Is(unicode.Bidi_Control, r) {
			return utf8.RuneError
		}
		return r
	}, text)
}

// capital begins a text with a capital letter, unless it begins with a name such as ana@example.com.
func capital(text string) string {
	first, size := utf8.DecodeRuneInString(text)
	firstWord, _, _ := strings.Cut(text, " ")
	if size == 0 || strings.ContainsAny(strings.TrimSuffix(firstWord, "."), "@/.-#") {
		return printable(text)
	}
	return string(unicode.ToUpper(first)) + printable(text[size:])
}

// sentence makes one of an error's text, or a warning's.
func sentence(text string) string {
	if !strings.HasSuffix(text, ".") && !strings.HasSuffix(text, "?") {
		text += "."
	}
	return capital(replaceDurations(text, configedit.CompactDuration))
}

// These find ids of nodes, with the slash if they name a folder, and times by RFC 3339.
var (
	idOfNode  = regexp.MustCompile(`\b(node/)?n-[a-z2-7]{16}\b/?`)              // never written
	timestamp = regexp.MustCompile(`(\bat )?\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ`) // never written
)

// forPeople writes the names of nodes and short times into a text that the command line shows, too.
func (v *visit) forPeople(text string) string {
	return idOfNode.ReplaceAllStringFunc(v.withTimes(printable(text)), func(found string) string {
		if strings.HasSuffix(found, "/") {
			return found
		}
		return v.nodeName(strings.TrimPrefix(found, "node/"))
	})
}

// withTimes is forPeople for only the times and durations.
func (v *visit) withTimes(text string) string {
	return timestamp.ReplaceAllStringFunc(durationsInWords(text), func(found string) string {
		if t, err := time.Parse(time.RFC3339, strings.TrimPrefix(found, "at ")); err == nil {
			return exactly(t, v.cfg.Now())
		}
		return found
	})
}

// ruleID finds the ids of the items of allow and deny: billing#0, billing!2.
var ruleID = regexp.MustCompile(`(^|[ (])([a-z0-9][a-z0-9._-]*)([#!])(\d{1,6})\b`) // never written

// rules writes "allow rule 1 of billing" for billing#0, in a text about policies.
func (v *visit) rules(text string) string {
	return ruleID.ReplaceAllStringFunc(v.withTimes(text), func(found string) string {
		part := ruleID.FindStringSubmatch(found)
		if v.view.Config.Route(part[2]) == nil {
			return found
		}
		index, _ := strconv.Atoi(part[4]) // it has only digits
		return part[1] + map[string]string{"#": "allow", "!": "deny"}[part[3]] + " rule " + number(index+1) +
			" of " + part[2]
	})
}

// policyCell names a policy, and keeps its id, by which the command line and the audit log name it.
func (v *visit) policyCell(id string) cell {
	if words := v.rules(id); words != id {
		return cell{Text: capital(words), Small: id}
	}
	return cell{Text: id}
}

type integer interface{ ~int | ~uint32 | ~uint64 }

// number writes 1,234,567.
func number[N integer](n N) string {
	text := strconv.FormatUint(uint64(n), 10)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// count writes "1 node", "2,000 nodes" and "3 proxies".
func count[N integer](n N, what string) string { return number(n) + " " + phrase.Noun(n, what) }

// agree chooses the form of a verb that goes with a number.
func agree[N integer](n N, one, more string) string {
	if n == 1 {
		return one
	}
	return more
}

// list writes "a, b and c", and at most five of them.
func list(all []string) string {
	const most = 5
	if len(all) > most {
		all = append(all[:most-1:most-1], number(len(all)-most+1)+" others")
	}
	if len(all) < 2 {
		return strings.Join(all, "")
	}
	return strings.Join(all[:len(all)-1], ", ") + " and " + all[len(all)-1]
}

// span writes a duration in its largest unit.
func span(d time.Duration) string { return count(phrase.Rounded(max(d, 0))) }

// The times below are for pages, which show them in the reader's zone: see page.Time.

const toTheSecond = "15:04:05 UTC"

func clock(t time.Time) string { return page.Time(t, t.UTC().Format(toTheSecond)) }

// day writes a date as short as it is clear now: "today", "3 December".
func day(t, now time.Time) string { return page.Time(t, dayInUTC(t, now)) }

func dayInUTC(t, now time.Time) string {
	t, now = t.UTC(), now.UTC()
	switch {
	case t.Year() != now.Year():
		return t.Format("2 January 2006")
	case t.YearDay() != now.YearDay():
		return t.Format("2 January")
	}
	return "today"
}

// when is "today, 16:41 UTC".
func when(t, now time.Time) string {
	return page.Time(t, dayInUTC(t, now)+t.UTC().Format(", 15:04 UTC"))
}

// exactly is when, to the second.
func exactly(t, now time.Time) string {
	return page.Time(t, dayInUTC(t, now)+", "+t.UTC().Format(toTheSecond))
}

// on is when within a sentence: "today, 16:41 UTC", "on 3 December, 09:00 UTC".
func on(t, now time.Time) string {
	text := page.Plain(when(t, now))
	if !strings.HasPrefix(text, "today") {
		text = "on " + text
	}
	return page.OnTime(t, text)
}

// noAnswer says for how long the leader has not heard from a node; last is nil if it never has.
func noAnswer(last *timestamppb.Timestamp, now time.Time) string {
	if last == nil {
		return "No response"
	}
	return "No response for " + span(now.Sub(last.AsTime()))
}

// word quotes somebody else's text for a shell, because administrators copy commands from the pages.
func word(text string) string {
	const plain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789@._/:+-"
	if text != "" && strings.Trim(text, plain) == "" {
		return text
	}
	return "'" + strings.ReplaceAll(printable(text), "'", `'\''`) + "'"
}

// argument is word for the last word of a command, which must not be taken for a flag.
func argument(text string) string {
	if strings.HasPrefix(text, "-") {
		return "-- " + word(text)
	}
	return word(text)
}
