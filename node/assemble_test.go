package node_test

import (
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestNodeOrdersTasksByDependencyAndCleansUpFailedStart(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	home := nodetest.Start(t, "eu-west").In("eu-west")
	home.Stop()
	config := home.Config()
	const anyPort = "127.0.0.1:0"
	config.Listen = node.Listen{Mesh: anyPort, Proxy: anyPort}

	t.Run("each task outlives the tasks that need it", func(t *testing.T) {
		n, err := node.New(t.Context(), config, nil)
		if err != nil {
			t.Fatal(err)
		}
		stages, err := n.TaskNames(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		for stage, want := range [][]string{
			{"mesh port", "spool"},
			{"audit logs"},
			{"audit shipper"},
			{"raft", "view", "leader", "membership", "sign-ins", "ops"},
			{"proxy", "joins", "node services", "administrators' services"},
		} {
			for _, name := range want {
				if !slices.Contains(stages[stage], name) {
					t.Errorf("stage %d lacks the task %q; its tasks are %q", stage, name, stages[stage])
				}
			}
		}
	})

	t.Run("a failed start releases the spool", func(t *testing.T) {
		taken, err := net.Listen("tcp", anyPort)
		if err != nil {
			t.Fatal(err)
		}
		defer taken.Close()
		config.Listen.Ops = taken.Addr().String() // the last port that a node opens

		n, err := node.New(t.Context(), config, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := n.Run(t.Context()); err == nil || !strings.Contains(err.Error(), "listen.ops") {
			t.Fatalf("Run returned %v, want an error about listen.ops", err)
		}

		unlock, err := identity.LockStopped(config.DataDir)
		if err != nil {
			t.Fatal(err)
		}
		unlock()
	})
}
