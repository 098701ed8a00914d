package postgres

import (
	"bytes"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

// batch tracks the last statement while its event is still buffered and no other statement has followed. If
// the user runs the statement again, the same event counts the repetition. A separate record for each row of
// an import would cost more than the row itself.
type batch struct {
	statement *statement // nil if there is no batch
	event     map[string]string
	parse     []byte // the Parse message, if the event contains its full SQL
}

// continuesBatch reports whether a message of the given type can be part of a batch.
func continuesBatch(kind byte) bool { return kind == 'P' || kind == 'B' || kind == 'D' || kind == 'E' }

// repeatsParse reports whether a Parse message prepares the batch's unnamed statement again.
func (r *requests) repeatsParse(message []byte) bool {
	return r.repeatsBind("", "") && bytes.Equal(message, r.batch.parse)
}

// repeatsBind reports whether a Bind message runs the batch's statement again.
func (r *requests) repeatsBind(portal, name string) bool {
	s := r.batch.statement
	return s != nil && r.bound == nil && portal == "" && name == s.name
}

// repeat counts one more execution of the batch's statement and returns the statement.
func (b *batch) repeat() *statement {
	b.statement.repeats++
	b.event["times"] = strconv.Itoa(1 + b.statement.repeats)
	return b.statement
}

// addParameters buffers a chunk of a statement's parameters for recording. The executions in a batch share
// parameter events.
func (r *requests) addParameters(s *statement, piece []byte) {
	last := &r.events[len(r.events)-1] // the statement has at least one event
	if last.Detail[audit.DetailEvent] == sqllog.Parameters && len(last.Content)+len(piece) <= audit.MaxContent {
		last.Content = append(last.Content, piece...)
		r.eventBytes += 2 * len(piece) // append may double the capacity
		return
	}
	r.events = append(r.events, recording.Event{
		Detail: map[string]string{audit.DetailEvent: sqllog.Parameters, "statement": s.number}, Content: piece,
	})
}
