package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// answer is what the mesh answers to a change.
type answer interface {
	proto.Message
	GetRollout() *iapmeshv1.Rollout
}

// change asks the leader for a change, follows it, and prints the answer; about says what was changed.
func change[S, Req any, Resp answer](
	ctx context.Context, c *cli,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req, about func(*table, Resp),
) error {
	resp, err := unary(ctx, c, method, req)
	if err != nil {
		return err
	}
	return c.changed(ctx, resp, func(t *table) { about(t, resp) })
}

// changed is the second half of change, for commands that do something else between the two.
func (c *cli) changed(ctx context.Context, resp answer, about func(*table)) error {
	if err := c.awaitRollout(ctx, resp.GetRollout()); err != nil {
		return err
	}
	return c.print(resp, func(t *table) {
		about(t)
		rolloutLines(t, resp.GetRollout())
	})
}

// changes adds the flags of a command that changes something. It has no --reason if the request has none.
func (c *cli) changes(cmd *cobra.Command, reason *string) *cobra.Command {
	if reason != nil {
		cmd.Flags().StringVar(reason, "reason", "", "`TEXT` for the audit log")
	}
	cmd.Flags().BoolVar(&c.wait, "wait", false, "wait until the change is in force on every node")
	durationVar(cmd.Flags(), &c.waitTimeout, "wait-timeout", 5*time.Minute,
		"with --wait: stop waiting after this time, with exit status 1")
	c.outdatedFlag(cmd)
	return cmd
}

// glance is how long a command follows its change without --wait. Most changes take less than a second.
const glance = 2 * time.Second

// patience is how long this command may follow its change.
func (c *cli) patience() time.Duration {
	if c.wait {
		return c.waitTimeout
	}
	return glance
}

// awaitRollout follows a change until it is in force on every node, and fails if that takes too long. Without
// --wait it follows the change for two seconds at most. It keeps in r how far the change is.
func (c *cli) awaitRollout(ctx context.Context, r *iapmeshv1.Rollout) error {
	return c.watchRollout(ctx, r, c.output == "table") // -o json and yaml have all nodes
}

// watchRollout is awaitRollout. With summary, r may name only some of the nodes.
func (c *cli) watchRollout(ctx context.Context, r *iapmeshv1.Rollout, summary bool) error {
	if r == nil || r.AllNodes || r.Complete && !c.wait {
		return nil
	}
	client, err := c.connect()
	if err != nil {
		return err
	}
	defer func(before time.Duration) { client.Patience = before }(client.Patience)
	client.Patience = c.patience() // for the next leader, too
	ctx, cancel := context.WithTimeout(ctx, c.patience())
	defer cancel()
	shown := ""
	req := &iapmeshv1.WatchRolloutRequest{Revision: r.Revision, AllNodes: c.wait, Summary: summary}
	err = stream(ctx, c, iapmeshv1.ClusterServiceClient.WatchRollout,
		req, func(m *iapmeshv1.WatchRolloutResponse) error {
			proto.Reset(r)
			proto.Merge(r, m.Rollout)
			if text := rolloutText(r); c.wait && text != shown && len(r.Behind) > 0 {
				shown = text
				c.note("%s", text)
			}
			return nil
		})
	// The server knows the deadline, too, and may end the stream a moment before it is over here.
	deadline, _ := ctx.Deadline()
	late := err != nil && !errors.Is(ctx.Err(), context.Canceled) && time.Until(deadline) < time.Second/5
	answered := r.InForce > 0 || len(r.Behind) > 0
	switch {
	case !c.wait && answered && (late || fault.Is(err, fault.Unavailable)):
		return nil
	case late, err == nil && c.wait && !r.AllNodes:
		err = fault.New(fault.Unavailable, "not in force on every node within %v: %s", c.patience(), rolloutText(r))
		return hint(err,
			"The change is made. The other nodes get it as soon as they can be reached. To see how far it is: "+
				"iapmesh status --change %s", revisionText(r.Revision))
	}
	return err
}

// follow looks twice a second how far a rotation is, until it is done, and prints that. With --wait it shows each
// new line, and fails if that takes too long; without, it ends after two seconds and says where to see more.
func (c *cli) follow(
	ctx context.Context, resp proto.Message, see string,
	look func(context.Context) (lines []string, done bool, err error),
) error {
	limit, cancel := context.WithTimeout(ctx, c.patience())
	defer cancel()
	ticker := time.NewTicker(500 * time.Millisecond)
	defer ticker.Stop()
	var shown, last []string
	for {
		lines, done, err := look(limit)
		if err != nil && limit.Err() == nil && !fault.Is(err, fault.Unavailable) { // the next leader will answer
			return err
		}
		if err == nil {
			last = lines
		}
		if err == nil && done {
			break
		}
		// The last line sums up. The others are printed once, at the end.
		if n := len(last); c.wait && n > 0 && !slices.Contains(shown, last[n-1]) {
			shown = append(shown, last[n-1])
			c.note("%s", last[n-1])
		}
		select {
		case <-ticker.C:
			continue
		case <-limit.Done():
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if c.wait {
			return hint(fault.New(fault.Unavailable, "wait for the rotation: not within %v: %s", c.waitTimeout,
				strings.Join(last, "; ")), "The rotation continues. To see how far it is: %s", see)
		}
		last = append(last, "to see how far it is: "+see)
		break
	}
	return c.print(resp, func(t *table) {
		for _, line := range last {
			t.line("%s", line)
		}
	})
}

// rolloutText says on how many nodes a change is in force, and names the others.
func rolloutText(r *iapmeshv1.Rollout) string {
	all, text := int(r.InForce)+len(r.Behind)+int(r.MoreBehind), ""
	switch {
	case len(r.Behind) > 0:
		text = fmt.Sprintf("in force on %d of %d nodes; waiting for %s", r.InForce, all,
			someNodes(r.Behind, r.MoreBehind, behindText))
	case all == 1:
		text = "in force on 1 node"
	default:
		text = fmt.Sprintf("in force on all %d nodes", all)
	}
	if len(r.Unconfirmed) > 0 {
		var reasons []string
		for _, n := range r.Unconfirmed {
			reasons = append(reasons, cmp.Or(n.Problem, "left after silence"))
		}
		slices.Sort(reasons)
		reasons = slices.Compact(reasons)
		why := strings.Join(reasons, " or ") + ", and may still serve"
		if slices.Equal(reasons, []string{health.ShutDown}) {
			why = "shut down, and not heard from since"
		}
		text += "; unconfirmed on " + someNodes(r.Unconfirmed, r.MoreUnconfirmed, (*iapmeshv1.NodeBehind).GetName) +
			" (" + why + ")"
	}
	return text
}

// someNodes names the first five nodes, and counts the others. omitted are those that a summary left out.
func someNodes(nodes []*iapmeshv1.NodeBehind, omitted uint32, text func(*iapmeshv1.NodeBehind) string) string {
	const most = 5
	var names []string
	for _, n := range nodes[:min(len(nodes), most)] {
		names = append(names, text(n))
	}
	if more := len(nodes) - len(names) + int(omitted); more > 0 {
		names = append(names, fmt.Sprintf("%d more", more))
	}
	return strings.Join(names, ", ")
}

func behindText(n *iapmeshv1.NodeBehind) string {
	switch {
	case n.Problem != "":
		return n.Name + " (" + n.Problem + ")"
	case n.Awaited:
		return n.Name
	case n.LastContact == nil:
		return n.Name + " (no contact)"
	}
	return n.Name + " (last contact " + n.LastContact.AsTime().Format(time.RFC3339) + ")"
}

// rolloutLines is how a command ends that made a change.
func rolloutLines(t *table, r *iapmeshv1.Rollout) {
	if r == nil {
		return
	}
	line := cell{text: printable(rolloutText(r)), line: true, style: green}
	open := len(r.Behind)+len(r.Unconfirmed) > 0
	if open {
		line.style = yellow
	}
	t.rows = append(t.rows, []cell{line})
	if open {
		t.line("to see how far it is: iapmesh status --change %s", revisionText(r.Revision))
	}
}

// printRollout is for a command that has printed a new key first, since a wait may be interrupted.
func (c *cli) printRollout(ctx context.Context, r *iapmeshv1.Rollout) error {
	err := c.awaitRollout(ctx, r)
	if err == nil && r != nil {
		c.note("%s", rolloutText(r))
	}
	return err
}
