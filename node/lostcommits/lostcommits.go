// Package lostcommits puts denials in force again that control nodes had committed and then forgot, because a
// disk, a virtual machine or etcd was put back to an earlier state. It finds them in the states that this
// node set aside and, while the node leads, in the audit log.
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

// handedInFile marks a directory that was set aside, once the leader has all of its lost commits.
const handedInFile = "handed-in"

const (
	forgottenEvery  = 5 * time.Second // until the leader has all
	forgottenWithin = time.Minute     // one call
)

// Config is what a control node needs for that. All is required but where it says otherwise.
type Config struct {
	Identity *identity.Identity
	Dialer   *peer.Dialer
	Leader   *leaderclient.Client
	Source   *state.Source
	Store    store.Reader
	Control  *control.Controller
	// Aggregators are those to ask in a view, the nearest first.
	Aggregators func(*state.View) []*keyring.Node
	// Writer is what the mesh knows of a control node that it trusts; nil for any other node.
	Writer    func(node string) *audit.Writer
	NodeKey   func(node string) (ed25519.PublicKey, error)
	EngineDir string // of the embedded engine
	Logger    *slog.Logger
	Now       func() time.Time

	// Lost brings the states that etcd had and forgot; EtcdLacks reports whether it lacks a commit. Nil: the
	// engine is embedded.
	Lost      <-chan []store.Entry
	EtcdLacks func(revision.Revision) bool
	// LostUntil gives the last revision of a state that etcd lost while this node was stopped. It may be nil.
	LostUntil <-chan revision.Revision
	// Recovered is called for each state from Lost, once this node's view has its denials again. It may be nil.
	Recovered func()
	// Overwritten is raftstore.Store.Overwritten. Nil: the engine is etcd.
	Overwritten func(revision.Revision) (shared revision.Revision, lost bool)
}

// Restorer belongs to one control node.
type Restorer struct{ Config }

// Run works until ctx ends.
func (r *Restorer) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return r.handInForgotten(ctx) })
	g.Go(func() error { return r.restoreForgottenDenials(ctx) })
	return g.Wait()
}

// handInForgotten gives the leader what this control node had committed and the mesh forgot, so that denials
// are in force again.
func (r *Restorer) handInForgotten(ctx context.Context) error {
	r.insist(ctx, r.handInOnce)
	for {
		select {
		case <-ctx.Done():
			return nil
		case lost := <-r.Lost:
			r.insist(ctx, func(ctx context.Context) error { return r.handInState(ctx, "memory", lost) })
			if ctx.Err() == nil && r.Recovered != nil {
				r.Recovered()
			}
		case until := <-r.LostUntil:
			r.insist(ctx, func(ctx context.Context) error {
				_, err := r.callHandIn(ctx, &iapmeshv1.HandInRequest{Until: state.RevisionProto(until)})
				return err
			})
		}
	}
}

// insist tries until the leader has taken what this node gives it.
func (r *Restorer) insist(ctx context.Context, handIn func(context.Context) error) {
	for {
		err := handIn(ctx)
		if err == nil {
			return
		}
		if ctx.Err() == nil {
			r.Logger.Warn("could not give the leader the commits that the mesh forgot: "+
				"denials may not be in force; trying again", "error", err)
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
		errs = append(errs, err) // one that cannot be read keeps no other back
	}
	return errors.Join(errs...)
}

// handInState compares a state with the one that the mesh has now, and gives the leader the denials that the
// mesh lacks.
func (r *Restorer) handInState(ctx context.Context, dir string, lost []store.Entry) error {
	if err := r.catchUp(ctx); err != nil { // this node may have begun with nothing just now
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

// catchUp waits until this node's view has all that the leader has committed.
func (r *Restorer) catchUp(ctx context.Context) error {
	now, err := r.callHandIn(ctx, &iapmeshv1.HandInRequest{})
	if err == nil {
		_, err = r.Source.WaitRevision(ctx, now)
	}
	return err
}

// handInDenials has the leader put denials in force again. It also notes that commits were lost, if there are
// no denials among them.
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
