package hostcmd

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/dev/mesh"
)

func TestBasePortHelpMatchesHighestPortThatDevUses(t *testing.T) {
	t.Parallel()
	const last = 3029
	usage := NewDevCommand(cli.New(nil, io.Discard, io.Discard)).Flag("base-port").Usage
	_, err := mesh.New(mesh.Config{BasePort: 65535, Binary: "x", CADir: "x", Out: io.Discard, Log: io.Discard})
	if !strings.Contains(usage, fmt.Sprint("PORT+", last)) ||
		!strings.Contains(fmt.Sprint(err), fmt.Sprint(65535-last)) {
		t.Errorf("--base-port help = %q, error for too high a port = %v; want both to reflect the highest port, PORT+3029",
			usage, err)
	}
}
