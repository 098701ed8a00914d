package collect

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Departure describes an aggregator that is about to leave the mesh.
type Departure struct {
	Leaving string // ID of the leaving aggregator
	// Running holds connections to the running aggregators by ID, and may include Leaving.
	Running  map[string]grpc.ClientConnInterface
	Nodes    []*iapmeshv1.Node // all known nodes, with the latest reported ends of their logs
	Accepted []*iapmeshv1.AcceptedLoss
}

const (
	listTimeout = 30 * time.Second // timeout for listing one aggregator's records
	// maxInventory limits the runs and ranges read from one aggregator, so that a compromised aggregator cannot
	// exhaust memory.
	maxInventory = 2_000_000
)

// Check returns Denied unless the other aggregators have every record that the leaving aggregator may have.
// If the leaving aggregator is running, it is asked for its inventory. Otherwise it is assumed to have any
// record that the mesh knows was stored. Check trusts the aggregators' responses; only Prove verifies
// records.
func (d *Departure) Check(ctx context.Context) error {
	for began := time.Now(); ; {
		retry, why := d.compare(ctx)
		switch {
		case why == "":
			return nil
		case ctx.Err() != nil:
			return fault.New(fault.Unavailable, "ask the aggregators for their copies: %w", ctx.Err())
		case !retry || time.Since(began) >= verify.CopyWithin:
			name := verify.NodeByID(d.Nodes, d.Leaving).GetName()
			return fault.New(fault.Denied, "aggregator %s may have the only copy of audit records: %s. Keep it "+
				"running until another aggregator has copied them (iapmesh verify audit --aggregator OTHER), stop it, "+
				"and try again. To give up the records instead, add --accept-loss", name, why)
		}
		_ = wait.Sleep(ctx, verify.PollInterval)
	}
}

// compare returns the reason why the aggregator must stay, or "" if it may leave. If retry is true, the
// others may still be copying, so the caller should retry.
func (d *Departure) compare(ctx context.Context) (retry bool, why string) {
	others, answered, failures := d.askOthers(ctx)
	var wanted inventory
	leavingErr := errors.ErrUnsupported
	// Query the leaving aggregator last, to include anything it received meanwhile.
	if conn := d.Running[d.Leaving]; conn != nil {
		wanted, leavingErr = listInventory(ctx, conn)
	}

	var lacking []audit.Loss
	switch {
	case leavingErr == nil:
		lacking = wanted.without(others)
	case len(answered) == 0:
		return false, strings.Join(append(failures, "no other aggregator is running"), "; ")
	default:
		if lacking, why = d.mayHave(ctx, others, answered); why != "" {
			return false, strings.Join(append([]string{why}, failures...), "; ")
		}
	}

	if len(lacking) == 0 {
		return false, ""
	}

	records, nodes := uint64(0), map[string]bool{}
	for _, l := range lacking {
		records += l.Count()
		nodes[l.Node] = true
	}
	why = fmt.Sprintf("no other aggregator has %s from %s", phrase.Count(records, "record"),
		phrase.Count(len(nodes), "node"))
	return leavingErr == nil && len(answered) > 0, strings.Join(append([]string{why}, failures...), "; ")
}

// askOthers returns the combined inventory of the other aggregators, the IDs of those that responded, and a
// reason for each one that did not.
func (d *Departure) askOthers(ctx context.Context) (all inventory, answered, failures []string) {
	lists, errs := make([]inventory, len(d.Nodes)), make([]error, len(d.Nodes))
	var group sync.WaitGroup
	for i, n := range d.Nodes {
		switch conn := d.Running[n.Id]; {
		case n.Id == d.Leaving || !verify.Trusted(n) || !slices.Contains(n.Roles, iapmeshv1.Role_ROLE_AGGREGATOR):
		case conn == nil:
			errs[i] = errors.New("it is down")
		default:
			group.Go(func() { lists[i], errs[i] = listInventory(ctx, conn) })
		}
	}
	group.Wait()

	all = inventory{}
	for i, n := range d.Nodes {
		switch {
		case errs[i] != nil:
			failures = append(failures, fmt.Sprintf("aggregator %s did not respond (%.200s)", n.Name, errs[i].Error()))
		case lists[i] != nil:
			answered = append(answered, n.Id)
			for k, held := range lists[i] {
				all[k] = union(all[k], held)
			}
		}
	}
	return all, answered, failures
}

// mayHave returns the records of the entire log that the other aggregators lack, excluding accepted losses.
// If those records cannot be determined, it returns the reason in why.
func (d *Departure) mayHave(
	ctx context.Context, others inventory, answered []string,
) (lacking []audit.Loss, why string) {
	wanted, stored := inventory{}, map[string]bool{}
	for k, held := range others {
		if len(held) > 0 {
			wanted.addBefore(k.node, k.run.String(), held[len(held)-1].next)
			stored[k.node] = true
		}
	}

	for _, id := range answered {
		if err := wanted.addEarlierRuns(ctx, d.Running[id]); err != nil {
			return nil, fmt.Sprintf("aggregator %s did not respond (%.200s)",
				verify.NodeByID(d.Nodes, id).Name, err.Error())
		}
	}

	accepted := verify.AcceptedRanges(d.Accepted)
	for _, n := range d.Nodes {
		end := n.AuditLogEnd
		wanted.addBefore(n.Id, end.GetRun(), end.GetStored())
		switch whole := []audit.Loss{{Node: n.Id, ToRun: audit.EndOfLog}}; {
		case !verify.MakesDecisions(n):
		case n.Id == d.Leaving && end != nil: // the leaving node's spool is lost with the node
			wanted.addBefore(n.Id, end.Run, end.Size)
		case verify.Trusted(n) && !verify.ReportsEnd(n):
			return nil, "node " + n.Name + " has not reported where its log ends"
		case stored[n.Id] || end.GetStored() > 0:
		case verify.Trusted(n) && time.Since(n.EnrolledAt.AsTime()) < verify.FirstRecordsWithin:
		case slices.ContainsFunc(audit.Cover(whole, accepted), audit.Loss.Open):
			return nil, "no other aggregator has any records from node " + n.Name
		}
	}

	lacking = audit.Cover(wanted.without(others), accepted)
	return slices.DeleteFunc(lacking, func(l audit.Loss) bool { return !l.Open() }), ""
}

// inventory holds, for each run, the records that are stored or that retention has deleted.
type inventory map[runKey]ranges

func listInventory(ctx context.Context, conn grpc.ClientConnInterface) (inventory, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	all, client := inventory{}, iapmeshv1.NewAuditCopyServiceClient(conn)
	for req, size := (&iapmeshv1.ListRangesRequest{}), 0; size < maxInventory; size++ {
		page, err := client.ListRanges(ctx, req)
		if err != nil {
			return nil, fault.FromStatus(err)
		}
		for _, run := range page.Runs {
			k, err := parseRunKey(run.Node, run.Run)
			if err != nil {
				return nil, err
			}
			all[k] = union(rangesOf(run.Ranges), ranges{{0, run.DeletedBefore}})
			size += 1 + len(run.Ranges)
		}
		if !page.More {
			return all, nil
		}
		req = &iapmeshv1.ListRangesRequest{Position: page.Position}
	}
	return nil, fault.New(fault.Exhausted, "it lists more than %d runs and ranges", maxInventory)
}

// addBefore adds the records [0, next) of a run. It ignores an invalid node or run name.
func (inv inventory) addBefore(node, run string, next uint64) {
	if k, err := parseRunKey(node, run); err == nil {
		inv[k] = union(inv[k], ranges{{0, next}})
	}
}

// addEarlierRuns adds the previous runs named in the first records of an aggregator's runs. This is the only
// way to detect that an entire run is missing, or the end of a run other than a node's last.
func (inv inventory) addEarlierRuns(ctx context.Context, conn grpc.ClientConnInterface) error {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	req := &iapmeshv1.QueryRequest{Kind: string(audit.KindRun)}
	stream, err := iapmeshv1.NewAuditServiceClient(conn).Query(ctx, req)
	for err == nil && len(inv) < maxInventory {
		var found *iapmeshv1.QueryResponse
		if found, err = stream.Recv(); err != nil {
			break
		}
		if r, err := audit.Decode(found.Record); err == nil {
			size, _ := strconv.ParseUint(r.Detail["previous_size"], 10, 63) // absent in a node's first run
			inv.addBefore(r.Node, r.Detail["previous_run"], size)
		}
	}

	switch {
	case err == nil:
		return fault.New(fault.Exhausted, "it has more than %d runs", maxInventory)
	case errors.Is(err, io.EOF):
		return nil
	}
	return fault.FromStatus(err)
}

// without returns the records that are in inv but not in others.
func (inv inventory) without(others inventory) (lacking []audit.Loss) {
	for _, k := range slices.SortedFunc(maps.Keys(inv), runKey.compare) {
		for _, r := range inv[k].without(others[k]) {
			run := k.run.String()
			lacking = append(lacking, audit.Loss{Node: k.node, Run: run, From: r.first, ToRun: run, To: r.next})
		}
	}
	return lacking
}

// HandOver prepares the aggregator to stop. It stops accepting records, so that nodes fail over, and then
// waits briefly for another aggregator to fetch the newest records. Otherwise those records would have only
// one copy, and this aggregator could not leave the mesh. AuditCopyService must be served until HandOver
// returns.
func (c *Copier) HandOver(ctx context.Context) {
	c.a.stopping.Store(true)
	ctx, cancel := context.WithTimeout(ctx, verify.CopyWithin)
	defer cancel()
	for range wait.NowAndTicks(ctx, c.cfg.Interval/20) {
		if len(c.cfg.Peers()) == 0 || !c.a.changes.awaitsCopy() {
			return
		}
	}
}
