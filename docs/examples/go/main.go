// This example prints the nodes of a mesh. It finds the control nodes' addresses in the profile.
//
//	go run ./docs/examples/go PROFILE
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/iapmesh/iapmesh/client"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: go run ./docs/examples/go PROFILE")
		os.Exit(2)
	}

	if err := printNodes(os.Stdout, os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func printNodes(out io.Writer, profile string) error {
	mesh, err := client.Dial(profile)
	if err != nil {
		return err
	}
	defer mesh.Close()

	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	status, err := mesh.StatusFromAnyNode(ctx)
	if err != nil {
		return fmt.Errorf("get the status: %w", err)
	}
	if status.GetWithoutLeader() {
		return errors.New("the control nodes cannot reach a leader")
	}

	for _, entry := range status.GetNodes() {
		node := entry.GetNode()
		if node.GetState() == iapmeshv1.NodeState_NODE_STATE_LEFT ||
			node.GetState() == iapmeshv1.NodeState_NODE_STATE_REVOKED {
			continue
		}

		liveness := "down"
		if entry.GetLive() {
			liveness = "live"
		}
		fmt.Fprintln(out, node.GetName(), node.GetRegion(), liveness)
	}

	return nil
}
