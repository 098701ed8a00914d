package userclient

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// maxElectionWait is how long the CLI keeps asking for a token that only a leader can grant.
const maxElectionWait = 20 * time.Second

// retryableError is a node's 503 response with a Retry-After header.
type retryableError struct {
	error
	after time.Duration
}

func (e retryableError) Unwrap() error { return e.error }

// withRetryAfter wraps err in a retryableError if the node's response asks the client to retry.
func withRetryAfter(err error, resp *http.Response) error {
	seconds, parseErr := strconv.ParseInt(resp.Header.Get("Retry-After"), 10, 16)
	if resp.StatusCode != http.StatusServiceUnavailable || parseErr != nil || seconds < 1 {
		return err
	}
	return retryableError{err, time.Duration(seconds) * time.Second}
}

// awaitToken is like newToken, but retries during a leader election. A login that has been idle for
// session.recheck gets no token until a leader has checked it with the identity provider.
func (c Client) awaitToken(ctx context.Context, in signIn, host string) (login.HostToken, error) {
	deadline := time.Now().Add(min(maxElectionWait, 2*c.Timeout))
	for first := true; ; first = false {
		token, err := c.newToken(ctx, in, host)
		retry, ok := errors.AsType[retryableError](err)
		if !ok || time.Until(deadline) < retry.after {
			return token, err
		}

		if first && c.Progress != nil {
			fmt.Fprintln(c.Progress, "Waiting for the mesh to confirm your login...")
		}
		if wait.Sleep(ctx, retry.after) != nil {
			return token, err
		}
	}
}
