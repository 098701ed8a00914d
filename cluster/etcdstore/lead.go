package etcdstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// RunAsLeader implements store.Store. The leader key is attached to this node's lease. All candidates compete
// for a single key, so a commit can check the key's create revision without knowing which node is the leader.
// When f starts, local reads include every commit of earlier terms.
func (s *Store) RunAsLeader(ctx context.Context, f func(context.Context, store.Term) error) error {
	defer s.campaignErr.Store(nil)

	for {
		err := s.leadOnce(ctx, f)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if ended := s.checkOpen(ctx); ended != nil {
			return ended
		}
		if err != nil { // nil means that f resigned, for example to transfer leadership
			s.cfg.Logger.Warn("this node could not become the leader; trying again", "error", err)
		}
		if err := wait.Sleep(ctx, retryFeed); err != nil {
			return err
		}
	}
}

// leadOnce waits to win an election, runs f during the term, and then resigns.
func (s *Store) leadOnce(ctx context.Context, f func(context.Context, store.Term) error) error {
	ctx, resign := context.WithCancelCause(ctx)
	defer resign(nil)
	s.resign.Store(&resign)
	if err := s.stateLost(); err != nil {
		return err
	}

	lease, err := s.client.Grant(ctx, int64(s.cfg.LeaseTTL/time.Second))
	if err != nil {
		return s.noteCampaign(ctx, fmt.Errorf("request a lease: %w", err))
	}

	var renewing sync.WaitGroup
	renewing.Go(func() { resign(s.keepAlive(ctx, lease)) })
	defer func() {
		resign(nil)
		renewing.Wait()
		if err := s.revoke(s.client.Ctx(), lease.ID); err != nil {
			s.cfg.Logger.Warn("cannot revoke the leader's lease; it expires by itself", "error", err)
		}
	}()

	term, at, err := s.campaign(ctx, lease.ID)
	if err == nil {
		err = s.Wait(ctx, at)
	}
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}

	// A restored etcd reuses revisions, and therefore terms. Refuse a reused term, because callers keep their
	// caches for as long as the term is unchanged.
	if _, used := s.led.LoadOrStore(term, true); used {
		return fmt.Errorf("term %d was already used before etcd was restored", term)
	}
	return cmp.Or(f(ctx, term), context.Cause(ctx))
}

// endTerm ends this node's term or campaign, if it has one.
func (s *Store) endTerm(cause error) {
	if resign := s.resign.Load(); resign != nil {
		(*resign)(cause)
	}
}

// noteCampaign records the result of an election step for Healthy to report, and returns the error.
func (s *Store) noteCampaign(ctx context.Context, err error) error {
	if err == nil || ctx.Err() != nil {
		s.campaignErr.Store(nil)
		return err
	}

	err = fault.Wrap(fault.Unavailable, explainNoSpace(err))
	s.campaignErr.Store(&err)
	return err
}

// renewalsPerTTL is the number of lease renewals per TTL. It is high enough that the lease survives a few
// renewals sent to an unresponsive member.
const renewalsPerTTL = 6

// keepAlive renews a lease until ctx is done or the lease may have expired. Each renewal is a separate
// request, because the etcd client's keepalive stream stays with one member even if that member has no
// quorum.
func (s *Store) keepAlive(ctx context.Context, lease *clientv3.LeaseGrantResponse) error {
	var renewals sync.WaitGroup
	defer renewals.Wait()
	ctx, stop := context.WithCancelCause(clientv3.WithRequireLeader(ctx))
	defer stop(nil)

	ttl := time.Duration(lease.TTL) * time.Second
	expiry := time.AfterFunc(ttl, func() { stop(errors.New("etcd has not renewed this node's lease in time")) })
	defer expiry.Stop()

	for range wait.Ticks(ctx, ttl/renewalsPerTTL) {
		renewals.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, ttl)
			defer cancel()

			for range s.cfg.Client.Endpoints {
				_, err := s.client.KeepAliveOnce(ctx, lease.ID)
				if err == nil {
					expiry.Reset(ttl)
				}
				if errors.Is(err, rpctypes.ErrLeaseNotFound) {
					stop(err)
				}
				if !errors.Is(err, rpctypes.ErrNoLeader) {
					return
				}
			}
		})
	}
	return context.Cause(ctx)
}

// revoke revokes a lease, which deletes the leader key if the key is attached to that lease.
func (s *Store) revoke(ctx context.Context, lease clientv3.LeaseID) error {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.LeaseTTL)
	defer cancel()

	if _, err := s.client.Revoke(ctx, lease); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return err
	}
	return nil
}

// campaign blocks until this node wins the election. It returns the new term, and a revision that includes
// every commit of earlier terms.
func (s *Store) campaign(ctx context.Context, lease clientv3.LeaseID) (store.Term, store.Revision, error) {
	me := s.cfg.NodeID + " " + s.cfg.Address
	for {
		resp, err := s.client.Txn(ctx).
			If(clientv3.Compare(clientv3.CreateRevision(s.keys.leader()), "=", 0)).
			Then(clientv3.OpPut(s.keys.leader(), me, clientv3.WithLease(lease))).
			Else(clientv3.OpGet(s.keys.leader())).
			Commit()
		if err := s.noteCampaign(ctx, err); err != nil {
			return 0, store.Revision{}, fmt.Errorf("campaign: %w", err)
		}

		term := resp.Header.Revision
		if !resp.Succeeded {
			kvs := resp.Responses[0].GetResponseRange().GetKvs()
			if len(kvs) != 1 || clientv3.LeaseID(kvs[0].Lease) != lease {
				if err := s.awaitVacancy(ctx, resp.Header.Revision+1); err != nil {
					return 0, store.Revision{}, err
				}
				continue
			}
			term = kvs[0].CreateRevision // an earlier attempt won, but its response was lost
		}

		at, err := s.Sync(ctx)
		return store.Term(term), at, err
	}
}

// awaitVacancy waits until the leader key is deleted at or after revision from, but may return earlier. The
// wait has a timeout, because a watch stays silent if its member is frozen or if etcd was restored to an
// earlier revision.
func (s *Store) awaitVacancy(ctx context.Context, from int64) error {
	watcher := clientv3.NewWatcher(s.client)
	defer watcher.Close()
	watching, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), s.cfg.LeaseTTL)
	defer cancel()

	deletions := watcher.Watch(watching, s.keys.leader(), clientv3.WithRev(from), clientv3.WithFilterPut())
	for resp := range deletions {
		if len(resp.Events) > 0 {
			return nil
		}
	}
	return wait.Sleep(ctx, maxRetryPause)
}
