package web

import (
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
)

// Timeouts and size limits for console requests.
const (
	// QueryTimeout and ChangeTimeout are how long to wait for the leader when rendering a page and when making
	// a change, respectively.
	QueryTimeout  = 3 * time.Second
	ChangeTimeout = 15 * time.Second
	// cutOffAfter is the view age at which pages show a warning and stop waiting for a leader.
	cutOffAfter = 10 * time.Second
	// MaxUpload is lower than the CLI's limit, because parsing YAML can take 400 times its size in memory.
	MaxUpload = 512 << 10
	maxForm   = 3 * MaxUpload // room for the base64-encoded file and a hash of each resource
)

// Page is the result of Route.Get. It is passed to the frame template, which is the layout that all pages
// share.
type Page struct {
	Section       string // the name of the main menu entry
	Title         string // shown in the browser's tab
	Heading       string // the page's subject, such as "Nodes", or its main finding
	Lead          string
	Command       string // the CLI equivalent
	Live          bool   // elements with data-part are updated while the page is open
	StaticHeading bool   // live updates do not change Heading and Lead
	Wide          bool   // use the full width of the screen

	State ui.Cell // the state of the page's object, shown next to Heading
	// Progress is shown above the page's content, and its ID must be ProgressID. After a change, the change's
	// rollout replaces it.
	Progress *ui.Progress
	// Data is passed to the page's "main" template, and to its optional "actions" template next to the heading.
	Data any

	// This package fills in the remaining fields.
	Navigation []ui.Cell
	Tabs       []ui.Cell // the pages of the section
	User       string
	Portal     string
	Events     string   // the URL of the live update stream
	Alert      *ui.Note // explains why a change failed
	CutOff     *ui.Note
	Unverified *UnverifiedNote
	Node, Time string
	// OtherConsoles is where to go if a live page stops receiving updates.
	OtherConsoles []ui.Cell
}

// serve renders a page, handles one of its forms, or streams its live updates.
func (r *Request) serve(route Route, template page.Template) {
	if r.WantsEvents() {
		r.stream(route, template)
		return
	}

	var refused error
	if r.Method == http.MethodPost {
		var next string
		refused = r.ReadForm()
		if refused == nil {
			next, refused = route.Post(r)
		}
		if next != "" && refused == nil {
			r.Redirect(next)
			return
		}
	}

	s, err := r.buildPage(route)
	if to, moved := errors.AsType[RedirectError](err); moved {
		r.Redirect(string(to))
		return
	}
	if err != nil {
		r.Fail(cmp.Or(refused, err))
		return
	}

	status := http.StatusOK
	if refused != nil { // show the form again with the user's input
		status, s.Alert = fault.KindOf(refused).HTTPStatus(), alertOf(refused)
	}
	template.Write(r.Writer, status, "console", s, "'self'")
}

// buildPage calls Route.Get and fills in the fields that all pages share.
func (r *Request) buildPage(route Route) (*Page, error) {
	change := r.awaitChange()
	s, err := route.Get(r)
	if err != nil {
		return nil, err
	}

	if !change.IsZero() {
		s.Progress, s.Live = r.Rollout("change", change), true
	}

	s.Navigation, s.Tabs = Navigation(s.Section, r.URL.Path)
	now := r.Now().UTC()
	s.User = cmp.Or(r.Session.Email, r.Session.Subject) + ", " + string(r.Session.Role)
	s.Portal = r.PortalURL().String()
	s.Node, s.Time = r.NodeName(r.NodeID), page.Time(now, now.Format("2 January 2006, "+ui.ClockLayout))
	s.CutOff, s.Unverified = r.cutOffNote(), Unverified(r)

	if s.Live {
		query := r.URL.Query()
		query.Set(loadedParameter, strconv.FormatInt(now.UnixNano(), 10))
		s.Events = r.URL.EscapedPath() + "?" + query.Encode()
	}
	if s.Live && !r.IsUpdate {
		s.OtherConsoles = r.otherConsoles()
	}
	return s, nil
}

// PortalURL returns the URL of the portal, where users find their applications.
func (r *Request) PortalURL() *url.URL {
	settings := r.View.Config.Settings
	if u, err := url.Parse(settings.Issuer); err == nil && u.Hostname() == settings.SignInHost {
		return &url.URL{Scheme: "https", Host: u.Host, Path: "/"} // keep the issuer's port
	}
	return &url.URL{Scheme: "https", Host: settings.SignInHost, Path: "/"}
}

func (r *Request) cutOffNote() *ui.Note {
	if !r.NoLeader && !r.CutOff() {
		return nil
	}
	name := r.NodeName(r.NodeID)
	head := name + " cannot reach a leader. The age of the data on this page is unknown."
	if age, known := r.ViewAge(); known {
		head = name + " cannot reach a leader. This page shows data from " + ui.Duration(age) + " ago."
	}
	if r.TimeLeft != nil {
		if left := r.TimeLeft(); left != "" {
			head += " On proxies that are cut off with it, " + left + "."
		}
	}
	return &ui.Note{Class: "warnbg", Head: head, Text: "Changes are unavailable for now. To block a user " +
		"immediately, run \"iapmesh revoke user EMAIL --block\" in this region, which works without a leader."}
}

// ErrUnknownAction is the error for a form whose "do" field matches none of the page's buttons.
var ErrUnknownAction = fault.New(fault.Invalid, "the form does not specify an action")

// ErrFileTooLarge is the error for a file larger than MaxUpload.
var ErrFileTooLarge = fault.New(fault.Invalid, "the console accepts files of up to %d KiB: use \"iapmesh "+
	"diff\" and \"iapmesh apply\"", MaxUpload>>10)

// ErrNoPreview indicates that a dry run failed, so the page can state that nothing was changed.
var ErrNoPreview = errors.New("cannot generate a preview")

// RedirectError is an error that Route.Get returns to redirect the browser. Its value is the target URL.
type RedirectError string

func (e RedirectError) Error() string { return "see " + string(e) }

// PartialError reports a change that failed after its first step. Done describes the resulting state.
type PartialError struct {
	Done string
	Err  error
}

func (h PartialError) Error() string { return h.Err.Error() }
func (h PartialError) Unwrap() error { return h.Err }

// UnconfirmedError reports a change that may or may not have been made.
type UnconfirmedError struct{ Err error }

func (e UnconfirmedError) Error() string { return e.Err.Error() }
func (e UnconfirmedError) Unwrap() error { return e.Err }

func alertOf(err error) *ui.Note {
	if half, is := errors.AsType[PartialError](err); is {
		return &ui.Note{Class: "urgent", Head: half.Done, Text: ui.Sentence(err.Error())}
	}
	if fault.Is(err, fault.Unavailable) && !errors.Is(err, ErrNoPreview) {
		return &ui.Note{Class: "warnbg", Head: "The change could not be confirmed.",
			Text: "No leader responded. Before you retry, check in another tab whether the change was applied. " +
				"Reloading this page sends it again."}
	}
	if errors.As(err, new(UnconfirmedError)) {
		return &ui.Note{Class: "warnbg", Head: "The change could not be confirmed.", Text: ui.Sentence(err.Error())}
	}
	return &ui.Note{Class: "urgent", Head: "Nothing was changed.", Text: ui.Sentence(err.Error())}
}

// Fail responds with an error page.
func (r *Request) Fail(err error) {
	m := page.Message{Title: "This page cannot be shown", Text: []string{ui.Sentence(err.Error())},
		Button: page.Link{Text: "Open the overview", URL: "/"}}
	switch kind := fault.KindOf(err); {
	case r.Method == http.MethodPost:
		alert := alertOf(err)
		m.Title, m.Text = strings.TrimSuffix(alert.Head, "."), []string{alert.Text}
	case kind == fault.Unavailable:
		m.Text = []string{"This page depends on another node, which is not responding. Try again " +
			"in a minute.", m.Text[0]}
	case kind == fault.Internal:
		r.Logger.ErrorContext(r.Context(), "cannot render a console page", "path", r.URL.Path,
			"error", err)
	}
	m.Write(r.Writer, fault.KindOf(err).HTTPStatus(), "console_error")
}
