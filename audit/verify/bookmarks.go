package verify

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	bookmarksVersion = 1
	maxBookmarksFile = 1 << 30 // in bytes; each run takes about 1 kB
	// maxStarts limits the size of a FetchRequest. Beyond this limit, the shortest runs are fetched in full.
	maxStarts = 30_000
)

// Bookmarks record how far a mesh's audit log has been verified. They must stay with the verifier, because
// anyone who can modify them can hide tampering.
type Bookmarks struct {
	Version int                  `json:"version"`
	Mesh    string               `json:"audit_log_of"` // mesh ID
	Nodes   map[string]NodeMarks `json:"nodes"`        // by node ID
}

// NodeMarks are the bookmarks of one node.
type NodeMarks struct {
	ReadAt time.Time `json:"read_at"` // when its log was last read from the beginning
	// Failed makes checks read this node's log from the beginning, until a check passes.
	Failed bool             `json:"failed,omitempty"`
	Runs   []audit.Bookmark `json:"runs"`
}

// ReadBookmarks loads a file saved by Write, or returns empty bookmarks if the file does not exist. The error
// has kind Invalid if the file is malformed or belongs to another mesh.
func ReadBookmarks(path, mesh string) (*Bookmarks, error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return &Bookmarks{Version: bookmarksVersion, Mesh: mesh}, nil
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()

	b := &Bookmarks{}
	if err := json.NewDecoder(io.LimitReader(f, maxBookmarksFile)).Decode(b); err != nil || b.Mesh == "" {
		return nil, fault.New(fault.Invalid, "%s was not written by iapmesh verify audit, or is damaged", path)
	}

	if err := fileformat.Check(uint64(b.Version), bookmarksVersion); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if b.Mesh != mesh {
		return nil, fault.New(fault.Invalid, "%s belongs to another mesh, %.40q", path, b.Mesh)
	}
	return b, nil
}

// Write atomically saves the bookmarks to path.
func (b *Bookmarks) Write(path string) error {
	return atomicfile.WriteJSON(path, b)
}

// begin loads bookmarks into v: those of the node whose ID is only, or those of all nodes if only is empty.
// It returns the positions from which to fetch, or none if whole is set.
func (b *Bookmarks) begin(v *audit.Verifier, only string, whole bool) ([]*iapmeshv1.FetchStart, error) {
	if b == nil {
		return nil, nil
	}

	var starts []*iapmeshv1.FetchStart
	for id, node := range b.Nodes {
		if only != "" && id != only {
			continue
		}
		for _, mark := range node.Runs {
			use := v.Expect
			if !whole && !node.Failed {
				use = v.Resume
				starts = append(starts, &iapmeshv1.FetchStart{Node: mark.Node, Run: mark.Run, Seq: mark.Size})
			}
			if err := use(mark); err != nil {
				return nil, err
			}
		}
	}

	slices.SortFunc(starts, func(a, b *iapmeshv1.FetchStart) int { return cmp.Compare(b.Seq, a.Seq) })
	return starts[:min(len(starts), maxStarts)], nil
}

// resumes reports whether a check resumes from this node's bookmarks.
func (b *Bookmarks) resumes(node string) bool {
	return b != nil && len(b.Nodes[node].Runs) > 0 && !b.Nodes[node].Failed
}

// advance moves the bookmarks to the end of a proof, but never past a failure or past records that were not
// received. complete means that all aggregators were read.
func (b *Bookmarks) advance(p *Proof, reached []audit.Bookmark, complete bool, now time.Time) {
	next, failed, continued := map[string][]audit.Bookmark{}, map[string]bool{}, map[string]bool{}
	for _, mark := range reached {
		next[mark.Node] = append(next[mark.Node], mark)
	}

	for _, r := range p.Runs {
		continued[r.Node] = continued[r.Node] || r.Earlier > 0
		for _, f := range r.Findings {
			// Bookmarks remember forged records, so there is no need to read them again.
			if f.Alarming() && f.Kind != audit.FindingForged && (complete || !f.Absent()) {
				failed[r.Node] = true
			}
		}

		if complete && slices.ContainsFunc(r.Losses, audit.Loss.Open) {
			failed[r.Node] = true
		}
		if continued[r.Node] && (p.ReadAt.IsZero() || b.Nodes[r.Node].ReadAt.Before(p.ReadAt)) {
			p.ReadAt = b.Nodes[r.Node].ReadAt
		}
	}

	nodes := map[string]NodeMarks{}
	maps.Copy(nodes, b.Nodes)
	for id := range continued { // continued has a key for every node in the proof
		switch marks := nodes[id]; {
		case failed[id]:
			marks.Failed = true
			nodes[id] = marks
		case complete && continued[id]:
			nodes[id] = NodeMarks{ReadAt: marks.ReadAt, Runs: next[id]}
		case complete:
			nodes[id] = NodeMarks{ReadAt: now, Runs: next[id]}
		}
	}
	b.Nodes = nodes
}
