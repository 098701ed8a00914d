// Package mesh runs a complete development mesh on one machine. Each of its three regions has one node in a
// separate process, and the calling process runs the OpenID provider and the applications.
//
// The nodes are real: they run the same binary, join with a bootstrap key through the normal handshake, and
// are configured through the administration API. Each node holds one end of a pipe, so it exits however this
// process ends. Killing one node does not affect the others. A mesh with a persistent data directory resumes
// where it stopped.
//
// Flags, terminal colors and signals are handled by cmd/iapmesh.
package mesh

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// TrustDomain is the trust domain of every development mesh. It identifies the profiles of development
// meshes.
const TrustDomain = health.DevTrustDomain

// The hosts that every region serves.
const (
	EchoHost    = "echo.localhost"
	BillingHost = "billing.localhost"
	SignInHost  = "auth.localhost"
	ConsoleHost = "console.localhost"
)

// Hosts lists the names that a browser visits.
func Hosts() []string { return []string{EchoHost, BillingHost, SignInHost, ConsoleHost} }

// regions lists the mesh's regions in the order of their ports.
var regions = [...]string{"eu-west", "us-east", "ap-south"}

const (
	readyWithin = 90 * time.Second
	endWithin   = 15 * time.Second
)

// Config configures a development mesh.
type Config struct {
	DataDir  string // if empty, a temporary directory that is removed on exit
	BasePort int    // if 0, the data directory's saved port or DefaultBasePort
	Binary   string // path of the iapmesh binary that runs the nodes
	CADir    string // directory of the development CA, which outlives the mesh; see CADir
	LogLevel string // the nodes' log level; if empty, their node.yaml applies
	Out      io.Writer
	Log      io.Writer // receives the nodes' logs and any errors
	// Brief selects the output for a terminal: progress, one screen of instructions, and only the nodes'
	// warnings and errors. The complete instructions and logs go to files in the data directory.
	Brief bool
	// Paint wraps text in the terminal color with the given ECMA-48 code. If nil, output is not colored.
	Paint func(code, text string) string
}

// CADir returns the default directory of the development CA. There is one CA per user, so that it needs to be
// trusted only once.
func CADir() (string, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fault.New(fault.Invalid, "development CA: %w", err)
	}
	return filepath.Join(dir, "iapmesh", "dev-ca"), nil
}

// Mesh is a development mesh. Call Run to start it.
type Mesh struct {
	config    Config
	logger    *slog.Logger
	log       *os.File // the nodes' logs; nil unless the output is brief
	dir       string
	temporary bool
	kept      savedState
	ports     ports
	authority *ca.Authority
	covered   []string // hosts that the certificate names
	leafCert  string   // path of the certificate file
	leafKey   string
	processes []*process
	services  *services
	api       *profile.Client
	profile   *profile.Profile
	plain     *http.Client // for the ops listeners
}

// New validates the configuration and returns a Mesh. It has no side effects.
func New(c Config) (*Mesh, error) {
	if c.Binary == "" || c.CADir == "" || c.Out == nil || c.Log == nil {
		return nil, fault.New(fault.Internal, "development mesh: Binary, CADir, Out and Log are required")
	}
	if c.BasePort != 0 {
		if err := ports(c.BasePort).validate(); err != nil {
			return nil, err
		}
	}

	if !slices.Contains([]string{"", "debug", "info", "warn", "error"}, c.LogLevel) {
		return nil, fault.New(fault.Invalid, "log level %.40q: expected debug, info, warn or error", c.LogLevel)
	}

	if c.Paint == nil {
		c.Paint = unpainted
	}

	logger := slog.New(slog.NewTextHandler(&lines{out: c.Log, prefix: c.Paint("90", label("dev"))},
		&slog.HandlerOptions{Level: slog.LevelWarn}))
	return &Mesh{config: c, logger: logger, plain: &http.Client{Timeout: tryWithin}}, nil
}

// Run starts the mesh, prints usage instructions once it is ready, and stops it when ctx is canceled.
func (m *Mesh) Run(ctx context.Context) (err error) {
	started := time.Now()
	if err := m.prepare(); err != nil {
		return err
	}

	if m.temporary {
		defer func() { err = errors.Join(err, m.forgetDefault(), os.RemoveAll(m.dir)) }()
	}

	if m.config.Brief {
		if m.log, err = m.openLog(); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, m.log.Close()) }()
	}

	m.progress("Starting an identity provider, the applications and three nodes")
	if m.services, err = m.startServices(); err != nil {
		return err
	}
	defer m.services.stop()

	ready, cancel := context.WithTimeout(ctx, readyWithin)
	defer cancel()
	if err := m.initMesh(ready); err != nil {
		return unlessCanceled(ctx, err)
	}

	defer m.stop()
	if err := m.startNodes(ctx); err != nil {
		return err
	}

	if m.api, err = m.profile.Dial(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, m.api.Close()) }()
	m.api.Patience = time.Nanosecond // disable client retries: poll retries and also checks on the nodes

	if err := m.bringUp(ready); err != nil {
		return unlessCanceled(ctx, fmt.Errorf("start the mesh: %w", err))
	}

	profileNote := m.becomeDefault()
	described, err := m.describe()
	if err != nil {
		return err
	}
	// dev.json exists only while the mesh runs.
	defer func() { err = errors.Join(err, os.Remove(m.path(descriptFile))) }()

	if err := m.announce(described, time.Since(started), profileNote); err != nil {
		return err
	}
	return m.watch(ctx)
}

// unlessCanceled returns err, or nil if the user interrupted the startup.
func unlessCanceled(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// watch reports nodes that exit unexpectedly, until ctx is canceled. The rest of the mesh keeps running, to
// demonstrate failover.
func (m *Mesh) watch(ctx context.Context) error {
	gone := make(chan *process)
	for _, p := range m.processes {
		go func() {
			select {
			case <-p.done:
				select {
				case gone <- p:
				case <-ctx.Done():
				}
			case <-ctx.Done():
			}
		}()
	}

	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
			if err := m.coverRoutes(ctx); err != nil && ctx.Err() == nil {
				m.logger.Warn("the development certificate does not cover the hosts of all routes", "error", err)
			}
		case err := <-m.services.failed:
			return err
		case p := <-gone:
			fmt.Fprintf(m.config.Out, "\n%s exited (%s). The other nodes are still running. Restart it "+
				"with:\n  %s\n\n",
				p.region, p.outcome(), m.command("run", "--config", p.file))
		}
	}
}

// stop shuts down the nodes gracefully, and kills any that do not exit in time.
func (m *Mesh) stop() {
	deadline := time.NewTimer(endWithin)
	defer deadline.Stop()
	for _, p := range m.processes {
		p.end()
	}
	for _, p := range m.processes {
		select {
		case <-p.done:
		case <-deadline.C:
			m.logger.Warn("the node did not stop in time, and was killed", "node_region", p.region)
			p.kill()
			<-p.done
			deadline.Reset(0)
		}
	}
}
