package mysql

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

// preparedSize is the memory charged for a prepared statement, excluding its text and parameters.
const preparedSize = 256

// prepared is a prepared statement that the database knows by ID.
type prepared struct {
	id          uint32
	number, sql string // the number of its audit event, and the start of its text
	private     bool
	masked      bool
	parameters  int
	typesLost   bool // see requests.lacksTypes

	// These fields are used only if the route records content.
	types    []byte       // two bytes per parameter, as sent with the last execution
	longData map[int]bool // the parameters sent as long data for the next execution
}

func (p *prepared) size() int { return preparedSize + len(p.sql) + 32*p.parameters }

func (r *requests) prepare(ctx context.Context, c *call, sql []byte) error {
	err := r.recordSQL(ctx, sqllog.Prepare, c, sql)
	c.prepares, r.latest = &prepared{number: c.Number, sql: c.SQL, private: c.Private, masked: c.Masked}, nil
	return err
}

func (r *requests) remember(p *prepared) error {
	if err := r.Quota.Reserve(p.size()); err != nil {
		return err
	}
	r.forget(p.id)
	r.prepared[p.id], r.latest = p, p
	return nil
}

func (r *requests) forget(id uint32) {
	if p := r.prepared[id]; p != nil {
		delete(r.prepared, id)
		r.Quota.Add(-p.size())
	}
}

// find reads the statement ID at the start of a command and returns the statement. For an unknown ID, which
// the database will not know either, it returns a statement without text.
func (r *requests) find(f *mysqlwire.Fields) *prepared {
	id := uint32(f.Number(4))
	p := r.prepared[id]
	if id == math.MaxUint32 { // MariaDB's alias for the last prepared statement
		p = r.latest
	}
	if p == nil {
		return &prepared{id: id}
	}
	return p
}

func (r *requests) closePrepared(_ context.Context, _ *call, body []byte) error {
	r.forget(r.find(&mysqlwire.Fields{Rest: body}).id)
	return nil
}

func (r *requests) reset(_ context.Context, _ *call, body []byte) error {
	r.find(&mysqlwire.Fields{Rest: body}).longData = nil
	return nil
}

// eventOf starts a call of a prepared statement, and returns its audit event.
func (r *requests) eventOf(name string, c *call, p *prepared) recording.Event {
	c.SQL, c.Private, c.Masked = p.sql, p.private || p.parameters > 0, p.masked
	return recording.Event{Detail: sqllog.Flag(map[string]string{
		audit.DetailEvent: name, "statement": r.begin(c), "sql": p.sql,
		"name": strconv.FormatUint(uint64(p.id), 10), "prepared_by": p.number,
	}, p.masked)}
}

func (r *requests) fetch(ctx context.Context, c *call, body []byte) error {
	return r.recorder.Events(ctx, r.eventOf(sqllog.Fetch, c, r.find(&mysqlwire.Fields{Rest: body})))
}

func (r *requests) execute(ctx context.Context, c *call, body []byte) error {
	f := &mysqlwire.Fields{Rest: body}
	p := r.find(f)
	c.cursor = f.Number(1) != 0
	f.Number(4) // the iteration count, which is always 1
	events := []recording.Event{r.eventOf(sqllog.Statement, c, p)}
	if r.Permit.RecordsContent() && p.parameters > 0 {
		events = append(events, parameterEvents(c.Number, p.readValues(f))...)
	}
	return r.recorder.Events(ctx, events...)
}

// longData handles a chunk of a parameter's value. The database only stores it for the next execution.
func (r *requests) longData(ctx context.Context, _ *call, body []byte) error {
	f := &mysqlwire.Fields{Rest: body}
	p, index := r.find(f), int(f.Number(2))
	if !r.Permit.RecordsContent() || index >= p.parameters || p.longData[index] {
		return nil
	}
	if p.longData == nil {
		p.longData = map[int]bool{}
	}
	p.longData[index] = true
	line := fmt.Appendf(nil, "$%d begins with %q\n", index+1, f.Rest[:min(len(f.Rest), sqllog.MaxParameters)])
	return r.recorder.Events(ctx, parameterEvents(p.number, line)...)
}

func parameterEvents(statement string, lines []byte) (events []recording.Event) {
	for piece := range slices.Chunk(lines[:min(len(lines), sqllog.MaxParameters)], audit.MaxContent) {
		events = append(events, recording.Event{Content: piece,
			Detail: map[string]string{audit.DetailEvent: sqllog.Parameters, "statement": statement}})
	}
	if len(lines) > sqllog.MaxParameters {
		events = append(events,
			recording.Event{Detail: map[string]string{audit.DetailEvent: audit.EventCut, "statement": statement}})
	}
	return events
}

// readValues returns a line for each parameter of an execution: $1 = "text", $2 = NULL, $3 = 42.
func (p *prepared) readValues(f *mysqlwire.Fields) (lines []byte) {
	nulls, long := f.Bytes(uint64(p.parameters+7)/8), p.longData
	p.longData = nil
	if f.Number(1) != 0 {
		p.types = slices.Clone(f.Bytes(2 * uint64(p.parameters)))
	}
	for i := 0; i < len(p.types)/2 && !f.Short && len(lines) <= sqllog.MaxParameters; i++ {
		value := "NULL"
		if long[i] {
			value = "(sent before)"
		} else if nulls[i/8]&(1<<(i%8)) == 0 {
			value = readValue(f, p.types[2*i], p.types[2*i+1]&0x80 != 0)
		}
		lines = fmt.Appendf(lines, "$%d = %s\n", i+1, value)
	}
	return lines
}

// The non-string parameter types.
const (
	typeTiny      = 1
	typeShort     = 2
	typeLong      = 3
	typeFloat     = 4
	typeDouble    = 5
	typeNull      = 6
	typeTimestamp = 7
	typeLongLong  = 8
	typeDate      = 10
	typeTime      = 11
	typeDateTime  = 12
)

func readValue(f *mysqlwire.Fields, kind byte, unsigned bool) string {
	integer := func(size uint64) string {
		n, unused := f.Number(size), 64-8*size
		if unsigned {
			return strconv.FormatUint(n, 10)
		}
		return strconv.FormatInt(int64(n<<unused)>>unused, 10)
	}

	switch kind {
	case typeTiny:
		return integer(1)
	case typeShort:
		return integer(2)
	case typeLong:
		return integer(4)
	case typeLongLong:
		return integer(8)
	case typeFloat:
		return fmt.Sprint(math.Float32frombits(uint32(f.Number(4))))
	case typeDouble:
		return fmt.Sprint(math.Float64frombits(f.Number(8)))
	case typeNull:
		return "NULL"
	case typeDate, typeDateTime, typeTimestamp:
		t := mysqlwire.Fields{Rest: f.Counted()}
		return fmt.Sprintf("%04d-%02d-%02d %s", t.Number(2), t.Number(1), t.Number(1), readClock(&t, 0))
	case typeTime:
		t := mysqlwire.Fields{Rest: f.Counted()}
		sign := ""
		if t.Number(1) != 0 {
			sign = "-"
		}
		return sign + readClock(&t, t.Number(4))
	}

	text := f.Counted()
	return strconv.Quote(string(text[:min(len(text), sqllog.MaxParameters)]))
}

// readClock reads a time of day. Clients may omit trailing fields that are zero.
func readClock(t *mysqlwire.Fields, days uint64) string {
	return fmt.Sprintf("%02d:%02d:%02d.%06d", 24*days+t.Number(1), t.Number(1), t.Number(1), t.Number(4))
}
