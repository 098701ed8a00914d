// Package activity records when stored profiles were last used and when the last snapshot was saved, so that
// the leader can warn before an unattended job loses access, and alerts can tell that backups have stopped.
//
// Each record is a timestamp in the replicated state, so it survives a failover:
//
//	activity/snapshot                  the last snapshot
//	activity/profile/<id>              the last use of an administrator's newest certificate
//	activity/profile/<id>/<expiry>     the last use of an older certificate, by its expiry in Unix seconds
//
// The records grant nothing, and a call never fails because its record could not be written. See
// docs/decisions/0133-the-leader-records-the-use-of-profiles.md.
package activity

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn"
)

// storeTimeout limits how long a call or a scrape waits for a record.
const storeTimeout = 3 * time.Second

// detach returns the context for writing a record. The context is independent of the call's context, because
// the caller may disconnect as soon as it has the response. It also omits the call's receipt, because the
// record is not part of the call's change.
func detach() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), storeTimeout)
}

// touch sets a record to the current time, and deletes the obsolete records.
func touch(ctx context.Context, w *txn.Writer, key string, obsolete ...string) {
	if w.Moved() { // the engine is read-only
		return
	}

	_, err := w.ActConcurrently(ctx, "record activity", func(t *txn.Tx) error {
		t.Upkeep(action.OfActivity)
		value, err := proto.Marshal(timestamppb.New(t.Now))
		if err != nil {
			return err
		}

		t.Put(store.Entry{Key: key, Value: value})
		for _, old := range obsolete {
			t.Delete(old)
		}
		return nil
	})
	if err == nil {
		return
	}

	level := slog.LevelWarn
	if fault.Is(err, fault.Unavailable) { // the call coincided with an election
		level = slog.LevelInfo
	}
	w.Logger.Log(ctx, level, "cannot update an administrator's last activity time", "record", key, "error", err)
}

// timeOf returns the time in a record, or the zero time if the record is corrupt.
func timeOf(e store.Entry) time.Time {
	var stamp timestamppb.Timestamp
	if proto.Unmarshal(e.Value, &stamp) != nil {
		return time.Time{}
	}
	return stamp.AsTime()
}
