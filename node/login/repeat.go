package login

import (
	"context"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Keycloak sends a logout token once, whatever the answer is (ResourceAdminManager.java in its source). So a
// proxy repeats those that the leader could not take. Anybody can send them, so it keeps few.
const (
	maxRepeated = 256
	maxLogout   = 32 << 10 // bytes
	repeatFor   = 10 * time.Minute
	repeatPause = time.Second // after each failure
)

// repeated is a logout token that waits for the leader.
type repeated struct {
	req   *iapmeshv1.ServeProviderRequest
	until time.Time
}

// mayWorkLater reports whether the leader's answer asks for the report to be repeated.
func mayWorkLater(resp *iapmeshv1.ServeProviderResponse, err error) bool {
	return err != nil || resp.Status == http.StatusServiceUnavailable ||
		resp.Status == http.StatusTooManyRequests
}

// repeatLater keeps a logout token if there is room. Otherwise the session ends at its next check.
func (l *Login) repeatLater(r repeated) {
	if len(r.req.Body) > maxLogout || l.cfg.Now().After(r.until) {
		return
	}
	select {
	case l.repeated <- r:
	default:
	}
}

// repeatLogouts sends the kept logout tokens to the leader until ctx ends.
func (l *Login) repeatLogouts(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case r := <-l.repeated:
			call, cancel := context.WithTimeout(ctx, passOnFor)
			again := mayWorkLater(l.cfg.Leader.ServeProvider(call, r.req))
			cancel()
			if !again {
				continue
			}
			l.repeatLater(r)
		}
		_ = wait.Sleep(ctx, repeatPause)
	}
}
