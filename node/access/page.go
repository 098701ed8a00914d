package access

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"sort"
	"unicode"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxPageToken = 32 << 10 // bytes

var errPageToken = fault.New(fault.Invalid,
	"page_token is not valid: use next_page_token from the previous page")

// cursors holds the position of the last user returned in each list of a response. A page token is the
// base64-encoded JSON of this struct, so any control node can continue a listing.
type cursors struct {
	Users, AtOnce, OnApproval directory.Position
	Counted                   int `json:",omitempty"` // total number of users, as of the first page
}

// page selects the users for one page of a response.
type page struct {
	cursors cursors
	limit   int  // maximum length of each list
	size    int  // size of the users added so far, in bytes
	more    bool // true if a user was deferred to a later page
}

func newPage(req *iapmeshv1.ListAccessRequest) (*page, error) {
	if req.Limit > maxUsersReturned {
		return nil, fault.New(fault.Invalid, "limit %d is too high: the maximum is %d", req.Limit, maxUsersReturned)
	}
	p := &page{limit: cmp.Or(int(req.Limit), usersReturned)}
	if req.PageToken == "" {
		return p, nil
	}

	if len(req.PageToken) > maxPageToken {
		return nil, errPageToken
	}
	text, err := base64.RawURLEncoding.DecodeString(req.PageToken)
	if err != nil || json.Unmarshal(text, &p.cursors) != nil {
		return nil, errPageToken
	}
	return p, nil
}

// start returns the index of the first user that earlier pages of the Users list have not covered.
func (p *page) start(users []*directory.Entry) int {
	return sort.Search(len(users), func(i int) bool { return users[i].Position().Compare(p.cursors.Users) > 0 })
}

// accept returns a user's last sign-in and advances the cursor if the user belongs on this page. Otherwise it
// returns nil. listed is the length of the list so far. Callers must pass users in sorted order.
func (p *page) accept(cursor *directory.Position, listed int, e *directory.Entry) *iapmeshv1.SignIn {
	full := listed >= p.limit || p.size > maxUsersBytes
	if full && p.more || e.Position().Compare(*cursor) <= 0 {
		return nil
	}
	if full {
		p.more = true
		return nil
	}

	last := e.SignIn()
	if cursor == &p.cursors.Users {
		p.size += proto.Size(last)
	} else { // This is the list of users who can request access, which omits their groups.
		p.size += len(e.Subject) + len(e.Email)
	}
	if p.size > maxUsersBytes {
		p.more = true
		return nil
	}

	*cursor = e.Position()
	return last
}

func (p *page) nextToken() string {
	if !p.more {
		return ""
	}
	return p.cursors.token()
}

func (c cursors) token() string {
	text, _ := json.Marshal(c) // strings always encode
	return base64.RawURLEncoding.EncodeToString(text)
}

// countUsers returns the number of known users without downloading any, by requesting the page after the last
// possible email address.
func (m *Mesh) countUsers(ctx context.Context) (uint64, error) {
	end := cursors{Users: directory.Position{Email: string(unicode.MaxRune)}}
	resp, err := iapmeshv1.NewAccessServiceClient(m.API).ListAccess(ctx,
		&iapmeshv1.ListAccessRequest{OnlyUsers: true, Limit: 1, PageToken: end.token()})
	return resp.GetCounted(), fault.FromStatus(err)
}

// users returns the users that match a subject or email address, or all users if user is empty, as of their
// last sign-ins.
func (m *Mesh) users(ctx context.Context, user string) ([]*iapmeshv1.AccessUser, error) {
	req := &iapmeshv1.ListAccessRequest{OnlyUsers: true, User: user, Limit: maxUsersReturned}
	var users []*iapmeshv1.AccessUser
	seen := map[string]bool{}
	for {
		resp, err := iapmeshv1.NewAccessServiceClient(m.API).ListAccess(ctx, req)
		if err != nil {
			return nil, fault.FromStatus(err)
		}

		for _, u := range resp.Users {
			if !seen[u.Subject] { // a user can appear twice if their email changes between pages
				seen[u.Subject] = true
				users = append(users, u)
			}
		}
		if resp.NextPageToken == "" || resp.NextPageToken == req.PageToken {
			return users, nil
		}
		req.PageToken = resp.NextPageToken
	}
}
