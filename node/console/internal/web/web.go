// Package web is the small framework on which the console's sections are built.
//
// A section lists its pages as Routes. A page is a function from a Request to a Page, whose Data is passed to
// the template "main" in one of the section's files:
//
//	{Path: "/nodes/{node}", Template: "node", Get: showNode, Post: releaseNode}
//
// This package adds the frame, the navigation, error pages and live updates. Pages read from Request.View,
// and make changes only through Call, so that the leader authorizes and records every change.
package web

import (
	"context"
	"embed"
	"io/fs"
	"iter"
	"log/slog"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/searchlog"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Env holds the dependencies that all sections share. See console.Config for their meaning.
type Env struct {
	NodeID string
	Views  interface {
		Load() *state.View
		WaitRevision(context.Context, revision.Revision) (*state.View, error)
	}
	ViewAge func() (time.Duration, bool)
	SignIns SignIns
	Leader  interface {
		CallConn(context.Context, rpc.Func) error
	}
	AuditLog AuditLog
	Refusals interface {
		Record(netip.Addr, *audit.Record)
	}
	DialAggregator, DialProxy func(*keyring.Node) (*grpc.ClientConn, error)
	TimeLeft                  func() string // may be nil
	// Entry reads one record of the state. It may be nil.
	Entry func(ctx context.Context, path string) (store.Entry, error)

	Cache  *Cache
	Logger *slog.Logger
	Now    func() time.Time

	searched recentPages // see Request.RecordSearch
}

// AuditLog is this node's audit log.
type AuditLog interface {
	Record(context.Context, *audit.Record) error
	// RecordSearch queues the record of a search, and writes it as soon as the log has room.
	RecordSearch(searchlog.Search)
}

// SignIns is this node's copy of the users' sessions and last sign-ins.
type SignIns interface {
	ListSessions(context.Context, *iapmeshv1.ListSessionsRequest) (*iapmeshv1.ListSessionsResponse, error)
	// ScanSessions yields all valid sessions, newest first. It is cheaper than paging through ListSessions,
	// because it builds no messages and counts nothing.
	ScanSessions(context.Context) (iter.Seq[*directory.Entry], error)
	Directory(context.Context) (*directory.Users, error)
}

// Section is a group of related pages. All of its routes and downloads require a session.
type Section struct {
	Files  embed.FS // templates/NAME.html, and templates/NAME.js, which is served as /NAME.js
	Routes []Route
	// Downloads maps http.ServeMux patterns to handlers that write their own responses.
	Downloads map[string]func(*Request)
}

// Route is one page of a section.
type Route struct {
	Path     string // as in an http.ServeMux pattern
	Template string // the name of one of the section's templates, or Confirmation
	Get      func(*Request) (*Page, error)
	// Post handles the page's forms, if it has any, and returns the URL to redirect to. After an error or an
	// empty URL, Get renders the page again.
	Post func(*Request) (next string, err error)
}

// Confirmation is the shared template for pages whose Data is a ui.Confirmation.
const Confirmation = "confirmation"

//go:embed templates
var files embed.FS

// Register adds sections to mux. authenticate must set a request's Session before it calls the handler.
func Register(mux *http.ServeMux, authenticate func(func(*Request)) http.Handler, sections []Section) {
	mux.HandleFunc("GET "+page.PathScript, func(w http.ResponseWriter, _ *http.Request) { page.WriteScript(w) })
	registerScripts(mux, files)

	for _, s := range sections {
		registerScripts(mux, s.Files)
		for pattern, download := range s.Downloads {
			mux.Handle(pattern, authenticate(download))
		}

		for _, route := range s.Routes {
			template := s.Template(route.Template)
			handler := authenticate(func(r *Request) { r.serve(route, template) })
			mux.Handle("GET "+route.Path, handler)
			if route.Post != nil {
				mux.Handle("POST "+route.Path, handler)
			}
		}
	}
}

func registerScripts(mux *http.ServeMux, from embed.FS) {
	scripts, _ := fs.Glob(from, "templates/*.js") // the pattern is valid
	for _, name := range scripts {
		mux.HandleFunc("GET "+strings.TrimPrefix(name, "templates"), func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("X-Content-Type-Options", "nosniff")
			http.ServeFileFS(w, r, from, name)
		})
	}
}

// Template parses a page's template together with the frame and the shared components.
func (s Section) Template(name string) page.Template {
	from := s.Files
	if name == Confirmation {
		from = files
	}
	return page.Parse(MustRead(files, "frame") + MustRead(files, "components") + MustRead(from, name))
}

// MustRead returns the text of templates/NAME.html, and panics if the file was not embedded.
func MustRead(from embed.FS, name string) string {
	text, err := from.ReadFile("templates/" + name + ".html")
	if err != nil {
		panic(err)
	}
	return string(text)
}
