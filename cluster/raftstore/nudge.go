package raftstore

import (
	"sync"

	"github.com/hashicorp/raft"
)

// nudgingTransport notifies followers of a commit immediately. Raft's leader does not: followers learn of a
// commit only with the next entries, or after one to two times CommitTimeout.
//
// A nudge is an empty AppendEntries request that carries the new commit index, like the requests raft sends
// when idle. It travels in the same pipeline as raft's requests, with the same term and with the last entry
// sent as its previous entry. A nudge never covers entries that have not been sent yet, because a follower
// treats every entry up to the index as committed, including a deposed leader's entries that are about to be
// overwritten.
type nudgingTransport struct {
	*retryTransport

	mu        sync.Mutex
	pipelines map[*nudgedPipeline]struct{}
}

// AppendEntriesPipeline implements raft.Transport. A follower receives no nudges while it has no pipeline,
// for example after an error.
func (t *nudgingTransport) AppendEntriesPipeline(
	id raft.ServerID, target raft.ServerAddress,
) (raft.AppendPipeline, error) {
	inner, err := t.retryTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	p := &nudgedPipeline{AppendPipeline: inner, transport: t, wake: make(chan commitNotice, 1),
		closed: make(chan struct{})}
	t.mu.Lock()
	t.pipelines[p] = struct{}{}
	t.mu.Unlock()
	go p.run() // exits on Close, which raft calls when it is done with a pipeline
	return p, nil
}

// commitNotice holds a committed index and the term of the entry at that index.
type commitNotice struct{ commit, term uint64 }

// nudge sends the commit index to every follower that has not been sent it yet. The state machine calls
// nudge, so it must never block.
func (t *nudgingTransport) nudge(n commitNotice) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for p := range t.pipelines {
		select {
		case <-p.wake: // discard an older notice that has not been processed
		default:
		}
		p.wake <- n // cannot block: nudge is the only sender, and it holds the lock
	}
}

type nudgedPipeline struct {
	raft.AppendPipeline
	transport *nudgingTransport
	wake      chan commitNotice
	closed    chan struct{}
	once      sync.Once

	mu      sync.Mutex // serializes sends
	last    *raft.AppendEntriesRequest
	noticed commitNotice
}

// AppendEntries implements raft.AppendPipeline.
func (p *nudgedPipeline) AppendEntries(
	args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := *args
	last.Entries = nil
	if n := len(args.Entries); n > 0 {
		last.PrevLogEntry, last.PrevLogTerm = args.Entries[n-1].Index, args.Entries[n-1].Term
	}
	// Raft may have built this request before the last nudge was sent. Update its commit index, because the
	// nudge will not be repeated.
	args.LeaderCommitIndex = p.noticed.commitIndexFor(&last)
	last.LeaderCommitIndex = args.LeaderCommitIndex
	p.last = &last
	return p.AppendPipeline.AppendEntries(args, resp)
}

func (p *nudgedPipeline) run() {
	for {
		select {
		case n := <-p.wake:
			p.send(n)
		case <-p.closed:
			return
		}
	}
}

// commitIndexFor returns the commit index that is safe to send to a follower. The last argument is the most
// recent request sent to that follower, and the result is never lower than that request's commit index.
func (n commitNotice) commitIndexFor(last *raft.AppendEntriesRequest) uint64 {
	if n.term > last.Term { // this member was deposed and learned of the commit from the new leader
		return last.LeaderCommitIndex
	}
	return max(last.LeaderCommitIndex, min(n.commit, last.PrevLogEntry))
}

func (p *nudgedPipeline) send(n commitNotice) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.noticed = n
	if p.last == nil {
		return
	}
	commit := n.commitIndexFor(p.last)
	if commit == p.last.LeaderCommitIndex {
		return
	}
	p.last.LeaderCommitIndex = commit
	nudge := *p.last
	// A pipeline error resurfaces on raft's next send. Raft handles the response like any other.
	_, _ = p.AppendPipeline.AppendEntries(&nudge, new(raft.AppendEntriesResponse))
}

// Close implements raft.AppendPipeline. It does not acquire p.mu, which a blocked send may be holding.
func (p *nudgedPipeline) Close() error {
	p.once.Do(func() {
		close(p.closed)
		p.transport.mu.Lock()
		delete(p.transport.pipelines, p)
		p.transport.mu.Unlock()
	})
	return p.AppendPipeline.Close()
}
