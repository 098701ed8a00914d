package rehearsal

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// VaultToken keeps the node's Vault token alive, so that the node's next start can use the same token.
type VaultToken struct {
	renew   func(context.Context) (left, lifetime time.Duration, err error)
	failed  func()
	logger  *slog.Logger
	started chan struct{}
	lease   atomic.Pointer[lease] // nil if the token is not known to expire
}

type lease struct {
	expires  time.Time
	lifetime time.Duration
}

// NewVaultToken returns a VaultToken that calls renew, which works like kms.RenewVaultToken. It calls failed
// when renewals start to fail.
func NewVaultToken(
	renew func(context.Context) (left, lifetime time.Duration, err error), failed func(), logger *slog.Logger,
) *VaultToken {
	return &VaultToken{renew: renew, failed: failed, logger: logger, started: make(chan struct{}, 1)}
}

// Start signals that the data directory is sealed with Vault. Until then, Run does not renew the token,
// because it may be in the environment for another purpose.
func (v *VaultToken) Start() { wait.Signal(v.started) }

// Run renews the token before half of its remaining lifetime has passed, and at least daily, until ctx is
// canceled.
func (v *VaultToken) Run(ctx context.Context) error {
	if wait.For(ctx, v.started) != nil {
		return nil
	}

	retry, failing := wait.Backoff{First: 15 * time.Second, Max: time.Hour}, false
	for {
		left, lifetime, err := v.renew(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if lifetime > 0 {
			v.lease.Store(&lease{time.Now().Add(left), lifetime})
		}

		pause := day
		if err == nil {
			retry.Reset()
		} else {
			pause = retry.Next()
		}
		if err != nil && !failing {
			v.logger.Warn("cannot renew the Vault token", "error", err)
			v.failed()
		}
		failing = err != nil

		if l := v.lease.Load(); l != nil && (!failing || time.Now().Before(l.expires)) {
			pause = min(pause, max(time.Until(l.expires)/2, time.Second))
		}
		if wait.Sleep(ctx, wait.Jitter(pause)) != nil {
			return nil
		}
	}
}

// Problem returns a warning if the token is in the last quarter of its lifetime, which happens only if it can
// no longer be renewed. Otherwise it returns "".
func (v *VaultToken) Problem() string {
	l := v.lease.Load()
	if l == nil || time.Until(l.expires) >= l.lifetime/4 {
		return ""
	}
	return "the Vault token could not be renewed beyond " + phrase.Time(l.expires) + ". After that, a restart " +
		"cannot unseal the data directory: restart the node with a new, periodic token"
}
