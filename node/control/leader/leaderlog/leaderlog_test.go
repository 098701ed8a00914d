package leaderlog_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/leaderlog"
)

// phase is the leader and error that the storage engine reports for a period of time.
type phase struct {
	leader string
	err    error
	lasts  time.Duration
}

func TestWatcherLogsElectionsAndQuorumLoss(t *testing.T) {
	t.Parallel()
	const (
		electedA = `level=INFO msg="leader elected" leader=ctl-a peer=a peer_region=eu`
		electedB = `level=INFO msg="leader elected" leader=ctl-b peer=b peer_region=eu`
		lost     = `level=WARN msg="no leader: quorum is lost, or this node is cut off" `
	)
	leads := func(id string) phase { return phase{leader: id, lasts: time.Second} }

	for name, tc := range map[string]struct {
		phases []phase
		want   []string
	}{
		"short elections": {
			[]phase{{lasts: 14 * time.Second}, leads("a"), {lasts: 14 * time.Second}, leads("b")},
			[]string{electedA, electedB},
		},
		"transfer": {[]phase{leads("a"), leads("b")}, []string{electedA, electedB}},
		"lost quorum": {
			[]phase{leads("a"), {lasts: 80 * time.Second}, leads("a"), {lasts: time.Second}, leads("b")},
			[]string{electedA, lost + "for=15s", lost + "for=1m15s", `level=INFO msg="quorum restored" after=1m20s`,
				electedA, electedB},
		},
		"etcd is down, and the last leader is still cached": {
			[]phase{leads("a"), {"a", errors.New("timeout"), 20 * time.Second}},
			[]string{electedA, lost + "error=timeout for=15s"},
		},
		"the leader's record has not arrived": {
			[]phase{{leader: "new", lasts: time.Minute}, leads("a")}, []string{electedA},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				if diff := cmp.Diff(tc.want, watch(t, tc.phases)); diff != "" {
					t.Errorf("log (-want +got):\n%s", diff)
				}
			})
		})
	}
}

// watch runs a Watcher through the phases, and returns its log lines without timestamps.
func watch(t *testing.T, phases []phase) (lines []string) {
	nodes := map[string]*keyring.Node{"a": {Name: "ctl-a", Region: "eu"}, "b": {Name: "ctl-b", Region: "eu"}}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	var out strings.Builder
	began := time.Now()
	err := leaderlog.Watcher{
		Leader: func() (string, error) {
			left := time.Since(began)
			for _, p := range phases {
				if left <= p.lasts {
					return p.leader, p.err
				}
				left -= p.lasts
			}
			stop()
			return "", nil
		},
		Node:      func(id string) *keyring.Node { return nodes[id] },
		WarnAfter: 15 * time.Second, Logger: slog.New(slog.NewTextHandler(&out, nil)),
	}.Run(ctx)
	if err != nil {
		t.Fatal(err)
	}

	for line := range strings.Lines(out.String()) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), " ")
		lines = append(lines, rest)
	}
	return lines
}
