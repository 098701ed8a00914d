package console

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/internal/directory"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// How long the leader is looked for: before a page is shown without it, and before a change is given up.
	askWithin    = 3 * time.Second
	changeWithin = 15 * time.Second
	// cutOffAfter is the age of the view from which on pages warn, and do not wait for a leader.
	cutOffAfter = 10 * time.Second
	// maxFile is less than the command line takes: to parse YAML can take 400 times its size.
	maxFile = 512 << 10
	maxForm = 3 * maxFile // the file in base64, and a hash for each resource
)

// visit is one request, by one view. A stream of events makes a new one each time that it shows the page.
type visit struct {
	*Console
	w       http.ResponseWriter
	r       *http.Request
	view    *state.View
	token   string
	session *Session
	// needsLeader says that the page cannot be shown without the leader, and so waits as long as a change.
	needsLeader bool
	// isUpdate says that the page is rendered for a stream of events.
	isUpdate bool

	region    string            // whose nodes status lists one by one; set before it is called
	known     *iapmeshv1.Status // see status
	noLeader  bool              // known is only what this node knows
	byNode    map[string]*iapmeshv1.NodeStatus
	upstreams func(*resource.Route) []access.Upstream // by the status
	users     func() (*directory.Users, error)        // see Directory
	inactive  map[string]string                       // see whyInactive
	tried     *screen                                 // by a POST that has a page of its own
}

// screen is a page, as its template gets it.
type screen struct {
	Section string // of the navigation
	Title   string // of the browser's tab
	Heading string // the answer that the page gives
	Lead    string
	Command string // that does the same
	Live    bool   // the elements with data-part change while it is open
	Still   bool   // but Heading and Lead do not
	Wall    bool   // it may be as wide as the screen
	Data    any    // for the page's own template

	// The rest is the same for all pages.
	Navigation []cell
	Tabs       []cell // the pages of the section
	User       string
	Portal     string
	Events     string // address of the stream
	Alert      *note  // why a change was not made
	CutOff     *note
	Rollout    *fill
	Node, Time string
}

// note is a sentence that stands out, and what follows from it.
type note struct{ Head, Text, Class string }

// elsewhere says that another page has the answer. It is its address.
type elsewhere string

func (e elsewhere) Error() string { return "see " + string(e) }

// serve shows a page, makes a change that one of its forms asks for, or streams it.
func (v *visit) serve(a address, template page.Template) {
	if v.wantsEvents() {
		v.stream(a, template)
		return
	}
	var refused error
	if v.r.Method == http.MethodPost {
		var next string
		if refused = v.readForm(); refused == nil {
			next, refused = a.change(v)
		}
		if next != "" && refused == nil {
			v.redirect(next)
			return
		}
	}
	s, err := v.show(a)
	if to, moved := errors.AsType[elsewhere](err); moved {
		v.redirect(string(to))
		return
	}
	if err != nil {
		v.fail(cmp.Or(refused, err))
		return
	}
	status := http.StatusOK
	if refused != nil { // the same page again, with what was typed
		status, s.Alert = fault.KindOf(refused).HTTPStatus(), alertOf(refused)
	}
	template.Write(v.w, status, "console", s, "'self'")
}

func (v *visit) readForm() error {
	v.r.Body = http.MaxBytesReader(v.w, v.r.Body, maxForm)
	err := v.r.ParseMultipartForm(maxForm)
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		return errFileTooLarge
	}
	if err != nil && !errors.Is(err, http.ErrNotMultipart) {
		return fault.New(fault.Invalid, "read the form: %w", err)
	}
	return nil
}

// halfDone is the error of a change whose first part was made. done says what is true now.
type halfDone struct {
	done string
	err  error
}

func (h halfDone) Error() string { return h.err.Error() }
func (h halfDone) Unwrap() error { return h.err }

func alertOf(err error) *note {
	if half, is := errors.AsType[halfDone](err); is {
		return &note{Class: "urgent", Head: half.done, Text: sentence(err.Error())}
	}
	if fault.Is(err, fault.Unavailable) && !errors.Is(err, errNoPreview) {
		return &note{Class: "warnbg", Head: "The change could not be confirmed.",
			Text: "No leader responded. Reload the page and check whether the change was applied before you retry."}
	}
	if errors.As(err, new(unconfirmed)) {
		return &note{Class: "warnbg", Head: "The change could not be confirmed.", Text: sentence(err.Error())}
	}
	return &note{Class: "urgent", Head: "Nothing was changed.", Text: sentence(err.Error())}
}

// fail answers where there is no page to show.
func (v *visit) fail(err error) {
	m := page.Message{Title: "This page cannot be shown", Text: []string{sentence(err.Error())},
		Button: page.Link{Text: "Open the overview", URL: "/"}}
	switch kind := fault.KindOf(err); {
	case v.r.Method == http.MethodPost:
		alert := alertOf(err)
		m.Title, m.Text = strings.TrimSuffix(alert.Head, "."), []string{alert.Text}
	case kind == fault.Unavailable:
		m.Text = []string{"This page depends on another node, which is not responding. Try again " +
			"in a minute.", m.Text[0]}
	case kind == fault.Internal:
		v.cfg.Logger.ErrorContext(v.r.Context(), "cannot show a page of the console", "path", v.r.URL.Path,
			"error", err)
	}
	m.Write(v.w, fault.KindOf(err).HTTPStatus(), "console_error")
}

func (v *visit) redirect(to string) {
	v.w.Header().Set("Cache-Control", "no-store")
	v.w.Header().Set("Location", to)
	v.w.WriteHeader(http.StatusSeeOther)
}

// show makes a page, and fills in what all pages have.
func (v *visit) show(a address) (*screen, error) {
	change := v.awaitChange()
	s, err := a.show(v)
	if err != nil {
		return nil, err
	}
	if !change.IsZero() {
		s.Rollout, s.Live = v.rollout(change), true
	}
	s.Navigation, s.Tabs = navigation(s.Section, v.r.URL.Path)
	now := v.cfg.Now().UTC()
	s.User = cmp.Or(v.session.Email, v.session.Subject) + ", " + string(v.session.Role)
	s.Portal = v.portal()
	s.Node, s.Time = v.nodeName(v.cfg.NodeID), page.Time(now, now.Format("2 January 2006, "+toTheSecond))
	s.CutOff = v.cutOffNote()
	if s.Live {
		query := v.r.URL.Query()
		query.Set(loadedParameter, strconv.FormatInt(now.UnixNano(), 10))
		s.Events = v.r.URL.EscapedPath() + "?" + query.Encode()
	}
	return s, nil
}

// portal is the address of the page on which users see what they may open.
func (v *visit) portal() string {
	settings := v.view.Config.Settings
	if u, err := url.Parse(settings.Issuer); err == nil && u.Hostname() == settings.SignInHost {
		return "https://" + u.Host + "/" // with its port
	}
	return "https://" + settings.SignInHost + "/"
}

// cutOff reports whether this node has not heard from a leader for a while.
func (v *visit) cutOff() bool {
	age, known := v.cfg.Age()
	return !known || age > cutOffAfter
}

func (v *visit) cutOffNote() *note {
	if !v.noLeader && !v.cutOff() {
		return nil
	}
	name := v.nodeName(v.cfg.NodeID)
	head := name + " cannot reach a leader. The age of the data on this page is unknown."
	if age, known := v.cfg.Age(); known {
		head = name + " cannot reach a leader. This page shows data from " + span(age) + " ago."
	}
	return &note{Class: "warnbg", Head: head, Text: "Changes are unavailable for now. To block a user " +
		"immediately, run \"iapmesh revoke user\" in this region, which works without a leader."}
}

// may reports whether the session has a role. It only decides which buttons are shown: the leader decides
// what is done.
func (v *visit) may(role keyring.AdminRole) bool { return v.session.Role.Includes(role) }

// withLeader makes a call of the leader for this session.
func (v *visit) withLeader(f call) error {
	within := changeWithin
	if v.r.Method != http.MethodPost && !v.needsLeader {
		if within = askWithin; v.noLeader || v.cutOff() {
			return fault.New(fault.Unavailable, "%s cannot reach a leader", v.nodeName(v.cfg.NodeID))
		}
	}
	ctx, cancel := context.WithTimeout(v.r.Context(), within)
	defer cancel()
	err := v.cfg.Leader.CallConn(metadata.AppendToOutgoingContext(ctx, sessionMetadata, v.token), f)
	v.noLeader = v.noLeader || fault.Is(err, fault.Unavailable)
	return err
}

// ask calls one method of the leader.
func ask[Client, Req, Resp any](
	v *visit, client func(grpc.ClientConnInterface) Client,
	method func(Client, context.Context, *Req, ...grpc.CallOption) (*Resp, error), req *Req,
) (*Resp, error) {
	return method(client(v.leaderConn()), v.r.Context(), req)
}

// leaderConn makes unary calls by withLeader.
func (v *visit) leaderConn() rpc.Conn {
	return func(_ context.Context, f rpc.Func) error { return v.withLeader(withLargeAnswer(f)) }
}

// maxAnswer bounds an answer of the leader. A proof and an explanation need every node that has ever joined.
const maxAnswer = 512 << 20

func withLargeAnswer(f call) call {
	return func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		return f(ctx, conn, append(o, grpc.MaxCallRecvMsgSize(maxAnswer))...)
	}
}

// status is the leader's summary of the mesh. Without a leader, it has the nodes of this node's view, and
// only this one is live: gossip takes too long to notice that a node is gone.
func (v *visit) status() *iapmeshv1.Status {
	if v.known != nil {
		return v.known
	}
	resp, err := ask(v, iapmeshv1.NewClusterServiceClient, iapmeshv1.ClusterServiceClient.GetStatus,
		&iapmeshv1.GetStatusRequest{Summary: true, Region: v.region})
	if v.known = resp.GetStatus(); err == nil {
		health.Complete(v.known)
		return v.known
	}
	v.known, v.noLeader = &iapmeshv1.Status{}, true
	for _, n := range v.view.Keyring.NodesByRegion() {
		if !gone(n) {
			v.known.Nodes = append(v.known.Nodes, &iapmeshv1.NodeStatus{Node: state.NodeProto(n),
				Live: n.ID == v.cfg.NodeID})
		}
	}
	return v.known
}

func (v *visit) nodeName(id string) string {
	if n := v.view.Keyring.Node(id); n != nil {
		return n.Name
	}
	return id
}

// reason is what was typed into the field that asks why.
func (v *visit) reason() string { return strings.TrimSpace(v.r.PostFormValue("reason")) }

// errNoSuchButton answers a form that none of our pages has.
var errNoSuchButton = fault.New(fault.Invalid, "the form does not specify an action")
