package web

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
)

// NodeName returns a node's name, or its ID if the node is unknown.
func (r *Request) NodeName(id string) string {
	if n := r.View.Keyring.Node(id); n != nil {
		return n.Name
	}
	return id
}

// NodeRegion returns a node's region, or "" if the node is unknown.
func (r *Request) NodeRegion(nodeID string) string {
	if n := r.View.Keyring.Nodes[nodeID]; n != nil {
		return n.Region
	}
	return ""
}

// Load returns r.View, so that the access package evaluates the same snapshot as the rest of the page.
func (r *Request) Load() *state.View { return r.View }

// Directory returns the known users, which are loaded once per request.
func (r *Request) Directory(ctx context.Context) (*directory.Users, error) {
	if r.users == nil {
		r.users = sync.OnceValues(func() (*directory.Users, error) {
			ctx, cancel := context.WithTimeout(ctx, ChangeTimeout) // etcd may be unresponsive
			defer cancel()
			return r.SignIns.Directory(ctx)
		})
	}
	return r.users()
}

// UserCell returns a table cell that identifies an account. The cell includes the account ID, because a
// compromised proxy could report a false email address.
func (r *Request) UserCell(subject string) ui.Cell {
	known, err := r.Directory(r.Context())
	if err != nil {
		return ui.Cell{Text: subject} // the ID alone identifies the account
	}

	for _, who := range known.Find(subject) {
		if who.Subject == subject && who.Email != "" {
			return ui.Cell{Text: who.Email, Small: subject}
		}
	}
	return ui.Cell{Text: subject}
}

// AdminRoles describes the roles that the configuration gives a user, such as "Viewer, editor of zone shop".
// It returns "" for a user without a role.
func (r *Request) AdminRoles(who *identity.Identity) string {
	var roles []string
	if role := adminsession.ConsoleRole(r.View.Config, who); role != "" {
		roles = append(roles, string(role))
	}
	if zones := adminsession.ZonesIn(r.View.Config, who); len(zones) > 0 {
		roles = append(roles, "editor of "+ui.Plural(len(zones), "zone ", "zones ")+ui.List(zones))
	}
	if len(roles) == 0 {
		return ""
	}

	text := ui.Capitalize(strings.Join(roles, ", "))
	if r.View.Keyring.BlockOf(who) != nil {
		text += " (suspended while blocked)"
	}
	return text
}

// These patterns match node IDs and RFC 3339 timestamps. An ID with a trailing slash is a directory name.
var (
	idOfNode  = lazy.MustCompile(`\b(node/)?n-[a-z2-7]{16}\b/?`)
	timestamp = lazy.MustCompile(`(\bat )?\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ`)
)

// Humanize prepares a message from the API for display, with node names instead of IDs and readable times.
func (r *Request) Humanize(text string) string {
	return idOfNode.ReplaceAllStringFunc(r.HumanizeTimes(escape.Lines(text)), func(found string) string {
		if strings.HasSuffix(found, "/") {
			return found
		}
		return r.NodeName(strings.TrimPrefix(found, "node/"))
	})
}

// HumanizeTimes is like Humanize, but replaces only times and durations.
func (r *Request) HumanizeTimes(text string) string {
	return timestamp.ReplaceAllStringFunc(ui.DurationsInWords(text), func(found string) string {
		if t, err := time.Parse(time.RFC3339, strings.TrimPrefix(found, "at ")); err == nil {
			return ui.ExactTime(t, r.Now())
		}
		return found
	})
}

// DescribeBlock says who blocked a user or a device, when and why, as in
// "Blocked by admin/ana today at 09:14. Reason: “left”."
func (r *Request) DescribeBlock(block *keyring.Revocation) string {
	text := "Blocked by " + escape.Lines(r.Humanize(block.By)) + " " + ui.OnTime(block.At, r.Now()) + "."
	if block.Reason != "" {
		text += " Reason: “" + escape.Lines(block.Reason) + "”."
	}
	return text
}
