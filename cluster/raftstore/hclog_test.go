package raftstore_test

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
)

func TestRaftWarnsAboutPeerOnlyIfItStaysDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log := raftstore.NewHCLogger(slog.New(slog.NewTextHandler(&out, &slog.HandlerOptions{Level: slog.LevelWarn})))
		down := func(peer raft.ServerAddress, seconds int) {
			for range seconds {
				log.Error("failed to heartbeat to", "peer", peer)
				time.Sleep(time.Second)
			}
		}

		down("restarts-first", 50)
		down("restarts-next", 50)
		down("crashed", 61)
		log.Error("failed to commit logs", "error", "disk full")

		lines := strings.Split(strings.TrimSpace(out.String()), "\n")
		if len(lines) != 2 || !strings.Contains(lines[0], "peer=crashed") || !strings.Contains(lines[1], "disk full") {
			t.Errorf("want warnings about the crashed peer and the disk:\n%s", &out)
		}
	})
}
