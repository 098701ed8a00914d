package userclient_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

func TestSessionCutByShutdownSaysSo(t *testing.T) {
	t.Parallel()
	closed := fmt.Errorf("%w: %w", tunnel.ErrLost, websocket.CloseError{Code: websocket.StatusGoingAway, Reason: "ended"})

	err := userclient.CloseError(userclient.Application{Host: "db.example.com"}, closed)

	if !strings.Contains(err.Error(), "a proxy has shut down: connect again") {
		t.Errorf("got error %q, want it to name the shutdown", err)
	}
}
