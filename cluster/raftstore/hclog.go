package raftstore

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/retrylog"
)

// newHCLogger returns an hclog.Logger that forwards the logs of raft and raft-wal to slog. These libraries
// are verbose, so each level is lowered by one step: for example, info becomes debug.
func newHCLogger(log *slog.Logger) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Level: hclog.Off, Output: io.Discard})
	l.RegisterSink(&slogSink{log: log})
	return l
}

type slogSink struct {
	log      *slog.Logger
	failures retrylog.Repeats
}

// peerErrors lists the errors that raft logs whenever a member restarts or an election ends a term. They
// become warnings only if they keep repeating.
var peerErrors = []string{ // read-only
	"failed to accept connection",
	"failed to appendEntries to",
	"failed to decode incoming command",
	"failed to flush response",
	"failed to heartbeat to",
	"failed to install snapshot",
	"failed to make requestVote RPC",
	"failed to pipeline appendEntries",
	"failed to send snapshot to",
	"failed to start pipeline replication to",
	"peer has newer term, stopping replication",
}

// Accept implements hclog.SinkAdapter.
func (s *slogSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	to := slog.LevelDebug
	switch level {
	case hclog.Warn:
		to = slog.LevelInfo
	case hclog.Error:
		to = slog.LevelWarn
		if slices.Contains(peerErrors, msg) {
			to = s.failures.Fail(msg+" "+peerOf(args), time.Now())
		}
	}

	ctx := context.Background()
	if !s.log.Enabled(ctx, to) {
		return
	}
	for i, a := range args {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 {
			args[i] = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
	}
	s.log.Log(ctx, to, "raft", append([]any{"message", msg}, args...)...)
}

// peerOf returns the member that a log line is about, or "" if the line names none.
func peerOf(args []any) string {
	for i := 0; i+1 < len(args); i += 2 {
		if args[i] != "peer" && args[i] != "target" {
			continue
		}
		switch peer := args[i+1].(type) {
		case raft.Server:
			return string(peer.ID)
		case raft.ServerID:
			return string(peer)
		case raft.ServerAddress:
			return string(peer)
		}
	}
	return ""
}
