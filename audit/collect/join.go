package collect

import (
	"bytes"
	"sort"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/internal/index"
)

// maxJoinedBlocks is the number of blocks that a decisionJoiner caches. Most decisions are in the same block
// as their outcome, or in the previous block.
const maxJoinedBlocks = 4

// decisionJoiner fills in the user, source and keys of outcome records from release 0.6 and earlier, using
// the corresponding decisions. Filters and the index use the completed copy, while readers get the record as
// it is stored. The zero value is ready for use on one segment.
//
// It only looks in the outcome's own segment. Otherwise the index of a pack would depend on other packs, and
// would appear corrupt once retention had deleted them. A search reports the remaining outcomes as a coverage
// gap.
type decisionJoiner struct {
	blocks map[int]map[uint64][]byte // record bodies, by block and sequence number
}

// needsRequest reports whether the filter uses fields that an old outcome can only get from its decision.
func (f *Filter) needsRequest() bool {
	return f.User != "" || len(f.ProvisioningKeys) > 0 || f.Source.IsValid() || f.SessionID != "" ||
		f.Path != "" || f.device != "" || f.Text != "" || f.lacks == auditfacts.LacksActor
}

// complete returns a completed copy of the record that the cursor has just read. It returns r itself if r is
// already complete, or if its decision is not in blocks.
func (j *decisionJoiner) complete(
	reader *recordReader, at *cursor, blocks []index.Block, r *audit.Record,
) (*audit.Record, error) {
	if !auditfacts.NeedsDecision(r) || r.DecisionID.Run != at.run.String() {
		return r, nil
	}

	seq := r.DecisionID.Seq
	block := sort.Search(len(blocks), func(i int) bool { return blocks[i].Seq > seq }) - 1
	if block < 0 {
		return r, nil
	}
	if j.blocks[block] == nil {
		if err := j.load(at, block, blocks[block].Offset, reader.blockBytes); err != nil {
			return nil, err
		}
	}

	decision, invalid := audit.Decode(j.blocks[block][seq])
	if invalid == nil && reader.writer != nil {
		decision = reader.writer.Read(decision)
	}
	if decision.Kind != audit.KindDecision || decision.RequestID != r.RequestID {
		return r, nil
	}

	completed := *r
	auditfacts.CopyRequest(&completed, &decision)
	return &completed, nil
}

// load reads one block through the cursor's open file, without moving the cursor.
func (j *decisionJoiner) load(at *cursor, block int, offset, blockBytes int64) error {
	if j.blocks == nil || len(j.blocks) >= maxJoinedBlocks {
		j.blocks = map[int]map[uint64][]byte{}
	}

	bodies := map[uint64][]byte{}
	c := cursor{run: at.run, reading: at.reading, f: borrowedReader{at.f}}
	for f, err := range c.within(at.reading, offset, at.reading.end) {
		if err != nil {
			return err
		}
		if f.Kind == audit.RecordFrame {
			bodies[f.Seq] = bytes.Clone(f.Body)
		}
		if c.at.end-offset >= blockBytes {
			break
		}
	}

	j.blocks[block] = bodies
	return nil
}
