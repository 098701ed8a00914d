// Package lostcommits reapplies denials that control nodes committed and then lost because a disk, a virtual
// machine or etcd was rolled back. It finds them in the states that this node has set aside and, while the
// node is the leader, in the audit log.
package lostcommits

import (
	"context"
	"crypto/ed25519"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// handedInFile is created in a set-aside state directory once the leader has received all of its lost
// commits.
const handedInFile = "handed-in"

const (
	forgottenEvery  = 5 * time.Second // retry interval for sending lost commits to the leader
	forgottenWithin = time.Minute     // timeout for one call
)

// Config configures a Restorer. All fields are required unless their comment says otherwise.
type Config struct {
	Identity *identity.Identity
	Dialer   *peer.Dialer
	Leader   *leaderclient.Client
	Source   *state.Source
	Store    store.Reader
	Control  *control.Controller
	// Aggregators returns the aggregators in a view that should be queried, nearest first.
	Aggregators func(*state.View) []*keyring.Node
	// Writer returns the audit writer information for a trusted control node, or nil for any other node.
	Writer    func(node string) *audit.Writer
	NodeKey   func(node string) (ed25519.PublicKey, error)
	EngineDir string // data directory of the embedded storage engine
	Logger    *slog.Logger
	Now       func() time.Time

	// Lost delivers the states that etcd has lost, and EtcdLacks reports whether etcd is missing a commit. Both
	// are nil with the embedded engine.
	Lost      <-chan []store.Entry
	EtcdLacks func(revision.Revision) bool
	// LostUntil delivers the last revision of a state that etcd lost while this node was stopped. It may be
	// nil.
	LostUntil <-chan revision.Revision
	// Recovered is called for each state from Lost, once this node's view has its denials again. It may be nil.
	Recovered func()
	// Overwritten is raftstore.Store.Overwritten. It is nil if the engine is etcd.
	Overwritten func(revision.Revision) (shared revision.Revision, lost bool)
}

// Restorer recovers lost denials on one control node.
type Restorer struct{ Config }

// Run recovers lost denials until ctx is done.
func (r *Restorer) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return r.handInForgotten(ctx) })
	g.Go(func() error { return r.restoreForgottenDenials(ctx) })
	return g.Wait()
}

// handInForgotten sends the leader the commits that this control node has but the mesh has lost, so that
// their denials are enforced again.
func (r *Restorer) handInForgotten(ctx context.Context) error {
	r.retry(ctx, r.handInOnce)
	for {
		select {
		case <-ctx.Done():
			return nil
		case lost := <-r.Lost:
			r.retry(ctx, func(ctx context.Context) error { return r.handInState(ctx, "memory", lost) })
			if ctx.Err() == nil && r.Recovered != nil {
				r.Recovered()
			}
		case until := <-r.LostUntil:
			r.retry(ctx, func(ctx context.Context) error {
				_, err := r.callHandIn(ctx, &iapmeshv1.HandInRequest{Until: state.RevisionProto(until)})
				return err
			})
		}
	}
}

// retry calls handIn until it succeeds or ctx is done.
func (r *Restorer) retry(ctx context.Context, handIn func(context.Context) error) {
	for {
		err := handIn(ctx)
		if err == nil {
			return
		}
		if ctx.Err() == nil {
			r.Logger.Warn("cannot send the leader the commits that the mesh lost, so some denials may not be in "+
				"force; retrying", "error", err)
		}
		if wait.Sleep(ctx, forgottenEvery) != nil {
			return
		}
	}
}

func (r *Restorer) handInOnce(ctx context.Context) error {
	dirs, err := raftstore.Lost(r.EngineDir)
	if err != nil {
		return err
	}

	var errs []error
	for _, dir := range dirs {
		done := filepath.Join(dir, handedInFile)
		if _, err := os.Stat(done); !errors.Is(err, fs.ErrNotExist) {
			continue
		}

		lost, _, err := raftstore.Read(ctx, raftstore.Config{Dir: dir, NodeID: r.Identity.NodeID,
			Seal: r.Identity.Sealer, Logger: r.Logger})
		if err == nil {
			err = r.handInState(ctx, dir, lost)
		}
		if err == nil {
			err = identity.WriteFile(done, nil)
		}
		errs = append(errs, err) // one unreadable directory must not block the others
	}
	return errors.Join(errs...)
}

// handInState compares a lost state with the mesh's current state, and sends the leader the missing denials.
func (r *Restorer) handInState(ctx context.Context, dir string, lost []store.Entry) error {
	if err := r.catchUp(ctx); err != nil { // this node may have just started with an empty state
		return err
	}
	present, _, err := r.Store.List(ctx, "")
	if err != nil {
		return err
	}
	f := control.FindForgotten(lost, present)
	if err := r.handInDenials(ctx, f); err != nil {
		return err
	}
	r.Logger.Warn("sent the leader the denials that the mesh had lost: see iapmesh get lost-changes",
		"after", f.After.String(), "until", f.Until.String(), "denials", len(f.Denials), "from", dir)
	return r.catchUp(ctx)
}

// catchUp waits until this node's view includes everything that the leader has committed.
func (r *Restorer) catchUp(ctx context.Context) error {
	now, err := r.callHandIn(ctx, &iapmeshv1.HandInRequest{})
	if err == nil {
		_, err = r.Source.WaitRevision(ctx, now)
	}
	return err
}

// handInDenials asks the leader to reapply denials, in batches. It calls the leader even if there are no
// denials, so that the loss of commits is recorded.
func (r *Restorer) handInDenials(ctx context.Context, f *control.Forgotten) error {
	for denials := state.DenialsProto(f.Denials); ; {
		n := min(len(denials), control.MaxHandIn)
		_, err := r.callHandIn(ctx, &iapmeshv1.HandInRequest{After: state.RevisionProto(f.After),
			Until: state.RevisionProto(f.Until), Denials: denials[:n]})
		if denials = denials[n:]; err != nil || len(denials) == 0 {
			return err
		}
	}
}

func (r *Restorer) callHandIn(
	ctx context.Context, req *iapmeshv1.HandInRequest,
) (at revision.Revision, err error) {
	ctx, cancel := context.WithTimeout(ctx, forgottenWithin)
	defer cancel()
	resp, err := r.Leader.Mesh("hand in what the mesh has forgotten").HandIn(ctx, req)
	return state.RevisionOf(resp.GetRevision()), err
}
