package web

import (
	"crypto/sha256"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/searchlog"
)

// RecordSearch records that this session read the audit log. Aggregators cannot record it, because they see
// only the node's identity.
//
// Every page load is recorded. A live update is skipped only if this node remembers recording the same URL
// for the same session, because a browser could label any request as an update.
func (r *Request) RecordSearch(action string, req proto.Message) {
	seen := r.searched.add(r.Session.ID + " " + r.URLWith())
	if seen && r.IsUpdate {
		return
	}

	r.AuditLog.RecordSearch(searchlog.Search{Time: r.Now(), Action: action, Filter: searchlog.Filter(req),
		SourceIP: r.SourceAddress(),
		By:       audit.Actor{Subject: r.Session.Subject, Email: r.Session.Email, SessionID: r.Session.ID}})
}

// maxRecentPages is the number of pages in each generation of a recentPages set. If a page has been evicted
// from the set, its search is recorded again.
const maxRecentPages = 4096

// recentPages is a bounded set of the most recently used pages. The zero value is empty.
type recentPages struct {
	mu                sync.Mutex
	current, previous map[[sha256.Size]byte]bool
}

// add inserts page into the set and reports whether it was already present.
func (p *recentPages) add(page string) (seen bool) {
	key := sha256.Sum256([]byte(page))

	p.mu.Lock()
	defer p.mu.Unlock()

	seen = p.current[key] || p.previous[key]
	if p.current == nil || len(p.current) >= maxRecentPages {
		p.current, p.previous = map[[sha256.Size]byte]bool{}, p.current
	}
	p.current[key] = true
	return seen
}
