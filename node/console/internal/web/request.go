package web

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Request is an HTTP request to the console. A live page gets a new Request for each update.
type Request struct {
	*http.Request
	*Env
	Writer   http.ResponseWriter // nil during a live update
	View     *state.View         // the snapshot of the mesh from which the page is built
	Session  *session.Session    // nil on the sign-in pages
	Token    string              // the signed token for Session
	IsUpdate bool                // the page is being rendered for a live update
	NoLeader bool                // a call to the leader has failed during this request

	// Handlers may set these fields.
	NeedsLeader bool // wait up to ChangeTimeout for the leader, even in a GET request
	// IsPreview marks a POST that changes nothing, so it can fail fast if the leader is known to be down.
	IsPreview bool
	// StatusRegion is the region for which Status lists every node. Set it before calling Status.
	StatusRegion string
	Result       *Page // a page that Route.Post passes to Route.Get, such as a preview

	// These are loaded on first use.
	status    *iapmeshv1.Status
	byNode    map[string]*iapmeshv1.NodeStatus
	upstreams func(*resource.Route) []access.Upstream
	users     func() (*directory.Users, error)
}

// Handler returns an http.Handler that checks a request's host and origin, but does not authenticate it.
func (env *Env) Handler(serve func(*Request)) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		r := &Request{Env: env, Writer: w, Request: req, View: env.Views.Load()}
		host := hostOf(req)

		switch site := req.Header.Get("Sec-Fetch-Site"); {
		case r.View != nil && r.View.Problem != nil: // the view's roles and revocations may be stale
			page.Message{Title: "The console is not available on this node", Text: []string{
				"The node cannot read the latest access rules. Run iapmesh status to see why."}}.
				Write(w, http.StatusServiceUnavailable, "not_understood")
		case r.View == nil || r.View.Config.Settings == nil ||
			!slices.Contains(r.View.Config.Settings.Console.Hosts, host):
			page.Message{Title: "There is no console at this address", Text: []string{
				"An owner can configure the console's hosts in mesh.yaml, under console.hosts in Settings."}}.
				Write(w, http.StatusNotFound, "unknown_host")
		case (site == "same-site" || site == "cross-site") && req.Header.Get("Sec-Fetch-Dest") != "document":
			// Reject cross-site subrequests, because an application's scripts could use response times as a side
			// channel.
			http.Error(w, "Other sites can only link to the console.", http.StatusForbidden)
		default:
			owner := r.View.Config.Settings.Organization
			r.Writer = page.WithBrand(w, owner.Name, owner.LogoURL)
			serve(r)
		}
	})
}

// hostOf returns a request's host name, or "" if the port is invalid. The port is validated because both host
// and port become part of the redirect URI.
func hostOf(r *http.Request) string {
	host, port, hasPort := strings.Cut(r.Host, ":")
	if _, err := strconv.ParseUint(port, 10, 16); hasPort && err != nil {
		return ""
	}
	return strings.ToLower(host)
}

// SourceIP returns the client's address, or the zero value if it is unknown.
func (r *Request) SourceIP() netip.Addr {
	at, _ := netip.ParseAddrPort(r.RemoteAddr)
	return at.Addr().Unmap()
}

// SourceAddress returns SourceIP as a string, or "" if the address is unknown.
func (r *Request) SourceAddress() string {
	if source := r.SourceIP(); source.IsValid() {
		return source.String()
	}
	return ""
}

// HasRole reports whether the session has a role. Use it to hide buttons; the leader authorizes changes.
func (r *Request) HasRole(role keyring.AdminRole) bool { return r.Session.Role.Includes(role) }

// RoleHint returns a message explaining that an action, such as "revoke keys", requires a role, and who has
// that role. It returns "" if the session has the role.
func (r *Request) RoleHint(role keyring.AdminRole, what string) string {
	if r.HasRole(role) {
		return ""
	}

	console := r.View.Config.Settings.Console
	entries := console.Owners
	if role == keyring.Operator {
		entries = slices.Concat(console.Operators, console.Owners)
	}
	text := fmt.Sprintf("Your role is %s. Only %ss can %s", r.Session.Role, role, what)
	if len(entries) == 0 {
		return text + ", using the CLI."
	}

	var contacts, groups []string
	for _, entry := range entries {
		if _, address, _ := strings.Cut(entry, "/"); strings.HasPrefix(entry, resource.ConsoleEmailPrefix) {
			contacts = append(contacts, address)
		} else {
			groups = append(groups, entry)
		}
	}
	if len(groups) > 0 {
		contacts = append(contacts, "someone in "+strings.Join(groups, " or "))
	}
	return text + ": ask " + strings.Join(contacts, " or ") + "."
}

// ReadForm parses a size-limited form. Route.Post is called with the form already parsed.
func (r *Request) ReadForm() error {
	r.Body = http.MaxBytesReader(r.Writer, r.Body, maxForm)

	// Call ParseForm first, because ParseMultipartForm would discard the error for a URL-encoded form.
	err := r.ParseForm()
	if err == nil {
		err = r.ParseMultipartForm(maxForm)
	}
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		return ErrFileTooLarge
	}
	if err != nil && !errors.Is(err, http.ErrNotMultipart) {
		return fault.New(fault.Invalid, "read the form: %w", err)
	}
	return nil
}

// Reason returns the reason that the administrator entered for a change.
func (r *Request) Reason() string { return strings.TrimSpace(r.PostFormValue("reason")) }

// Redirect responds with 303 See Other.
func (r *Request) Redirect(to string) {
	r.Writer.Header().Set("Cache-Control", "no-store")
	r.Writer.Header().Set("Location", to)
	r.Writer.WriteHeader(http.StatusSeeOther)
}

// URLWith returns the page's URL with query parameters set from name-value pairs. An empty value removes the
// parameter.
func (r *Request) URLWith(pairs ...string) string {
	query := r.URL.Query()
	for pair := range slices.Chunk(append(pairs, loadedParameter, "", changeParameter, ""), 2) {
		query.Set(pair[0], pair[1])
	}
	maps.DeleteFunc(query, func(_ string, values []string) bool { return values[0] == "" })
	return strings.TrimSuffix(r.URL.EscapedPath()+"?"+query.Encode(), "?")
}

// LocalPath returns text if it is a safe redirect target on this host, and "/" otherwise.
func LocalPath(text string) string {
	u, err := url.ParseRequestURI(text)
	if err != nil || u.Host != "" || !strings.HasPrefix(text, "/") ||
		strings.Contains(u.Path, "//") || strings.Contains(u.Path, `\`) || strings.Contains(u.Path, "/.") {
		return "/"
	}
	return u.RequestURI()
}
