package mysql

import (
	"context"
	"strconv"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
)

// Command codes, which are the first byte of a command packet.
const (
	comQuit            = 0x01
	comInitDB          = 0x02
	comQuery           = 0x03
	comFieldList       = 0x04
	comRefresh         = 0x07
	comStatistics      = 0x09
	comProcessKill     = 0x0c
	comPing            = 0x0e
	comChangeUser      = 0x11
	comPrepare         = 0x16
	comExecute         = 0x17
	comLongData        = 0x18
	comClose           = 0x19
	comReset           = 0x1a
	comSetOption       = 0x1b
	comFetch           = 0x1c
	comResetConnection = 0x1f
)

// eventCommand is the audit event for a command without SQL, and eventRefused is the event for a command that
// is not forwarded to the database.
const (
	eventCommand = "command"
	eventRefused = "refused"
)

// maxChunk is how many bytes of a long text are recorded per disk sync. A chunk's events are held in memory
// in addition to the text.
const maxChunk = 256 << 10

// command describes how the gateway handles one kind of command.
type command struct {
	// record records the command, and returns when it may be forwarded to the database. It is nil for commands
	// that run nothing and read no data.
	record func(r *requests, ctx context.Context, c *call, body []byte) error
	answer shape
}

// commands is the allowlist of commands that are forwarded to the database. All others are refused, including
// any that future servers add.
var commands = map[byte]command{ // never modified
	comQuit:            {nil, noAnswer},
	comPing:            {nil, onePacket},
	comQuery:           {(*requests).query, results},
	comInitDB:          {named("init_db"), onePacket},
	comFieldList:       {named("field_list"), rows},
	comRefresh:         {numbered("refresh", 1), onePacket}, // FLUSH, as mysqldump --flush-logs sends it
	comStatistics:      {named("statistics"), onePacket},
	comProcessKill:     {numbered("process_kill", 4), onePacket},
	comSetOption:       {nil, onePacket}, // toggles multi-statement queries
	comResetConnection: {(*requests).resetConnection, onePacket},
	comPrepare:         {(*requests).prepare, preparation},
	comExecute:         {(*requests).execute, results},
	comLongData:        {(*requests).longData, noAnswer},
	comFetch:           {(*requests).fetch, rows},
	comReset:           {(*requests).reset, onePacket},
	comClose:           {(*requests).closePrepared, noAnswer},
}

// refusalOf returns the error message for a command that is not in commands.
func refusalOf(first byte) string {
	const binlogDump, registerReplica, binlogDumpGTID = 0x12, 0x15, 0x1e
	switch first {
	case comChangeUser:
		return "a connection keeps its account: open another one"
	case binlogDump, registerReplica, binlogDumpGTID:
		return "replication is not possible through this route"
	}
	return "the command " + strconv.Itoa(int(first)) + " is not possible through this route: send SQL instead"
}

// named returns a function that records a command by name, with the rest of its packet as the argument.
func named(name string) func(*requests, context.Context, *call, []byte) error {
	return func(r *requests, ctx context.Context, c *call, body []byte) error {
		return r.recordText(ctx, eventCommand, map[string]string{"statement": r.begin(c), "command": name},
			"argument", string(body))
	}
}

// numbered is like named, for a command whose argument is an integer of size bytes.
func numbered(name string, size uint64) func(*requests, context.Context, *call, []byte) error {
	return func(r *requests, ctx context.Context, c *call, body []byte) error {
		argument := (&mysqlwire.Fields{Rest: body}).Number(size)
		return named(name)(r, ctx, c, strconv.AppendUint(nil, argument, 10))
	}
}

// begin assigns the next statement number to a call, and returns it.
func (r *requests) begin(c *call) string {
	r.number++
	c.Number = strconv.Itoa(r.number)
	return c.Number
}

func (r *requests) query(ctx context.Context, c *call, sql []byte) error {
	return r.recordSQL(ctx, sqllog.Statement, c, sql)
}

// recordSQL records a statement with its passwords removed. If the statement is masked, its full text is also
// recorded for owners.
func (r *requests) recordSQL(ctx context.Context, event string, c *call, sql []byte) error {
	text := r.masking.Mask(sqlmask.MySQL, string(sql))
	c.SQL, c.Private, c.Masked = sqllog.Clip(text.SQL, sqllog.MaxDetail), text.Private, text.Masked()
	detail := sqllog.Flag(map[string]string{"statement": r.begin(c)}, c.Masked)
	if !c.Masked {
		return r.recordText(ctx, event, detail, "sql", text.SQL)
	}

	r.Quota.Add(len(text.SQL)) // the quota counts only the command and one copy of it
	defer r.Quota.Add(-len(text.SQL))

	err := r.recordText(ctx, event, detail, "sql", text.SQL)
	for rest := text.Full; rest != "" && err == nil; {
		size := min(len(rest), maxChunk)
		err = r.recorder.Events(ctx, sqllog.FullText(c.Number, rest[:size])...)
		rest = rest[size:]
	}
	return err
}

// recordText records a text of any length, one chunk at a time.
func (r *requests) recordText(
	ctx context.Context, event string, detail map[string]string, key, text string,
) error {
	for first := true; first || len(text) > 0; first, event = false, sqllog.More {
		chunk := sqllog.Cut(text, maxChunk)
		text = text[len(chunk):]
		if err := r.recorder.Events(ctx, sqllog.Text(event, detail, key, chunk)...); err != nil {
			return err
		}
	}
	return nil
}

func (r *requests) resetConnection(ctx context.Context, c *call, body []byte) error {
	for id := range r.prepared {
		r.forget(id)
	}
	return named("reset_connection")(r, ctx, c, body)
}
