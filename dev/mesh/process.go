package mesh

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
)

// process is a running node. It exits when the pipe on its file descriptor 3 is closed, either explicitly or
// because this process exits.
type process struct {
	region string
	file   string // node.yaml
	cmd    *exec.Cmd
	pipe   *os.File
	done   chan struct{} // closed when the process has exited
	err    error         // the exit error; valid after done is closed
}

const parentFD = "3"

// startNode starts a node with a configuration file and additional flags, and sends its output to log. The
// node outlives ctx, so that stop can shut down all nodes gracefully.
func startNode(
	ctx context.Context, binary, region, file string, log io.Writer, flags ...string,
) (*process, error) {
	theirs, ours, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("start node of %s: %w", region, err)
	}

	// The nodes of a development mesh always stop together, so any release may have run them before.
	cmd := exec.CommandContext(context.WithoutCancel(ctx), binary,
		append([]string{"run", "--config", file, "--parent-fd", parentFD, "--all-nodes-stopped"}, flags...)...)
	cmd.ExtraFiles = []*os.File{theirs}
	cmd.Stdout, cmd.Stderr = log, log
	// Use a separate process group, so that Ctrl-C reaches only this process, which then stops the nodes
	// gracefully.
	system.OwnProcessGroup(cmd)

	p := &process{region: region, file: file, cmd: cmd, pipe: ours, done: make(chan struct{})}
	err = cmd.Start()
	if closeErr := theirs.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return nil, fault.New(fault.Unavailable, "start node of %s: %w", region, errors.Join(err, ours.Close()))
	}

	go func() {
		p.err = cmd.Wait()
		close(p.done)
	}()
	return p, nil
}

func (p *process) end()  { _ = p.pipe.Close() }       // closing twice is harmless
func (p *process) kill() { _ = p.cmd.Process.Kill() } // the process may have already exited

// outcome describes the exit status of a process that has exited.
func (p *process) outcome() string {
	if p.err == nil {
		return "exit status 0"
	}
	return p.err.Error()
}

// startNodes starts the node of each region.
func (m *Mesh) startNodes(ctx context.Context) error {
	var flags []string
	if m.config.LogLevel != "" {
		flags = []string{"--log-level", m.config.LogLevel}
	}
	for i, region := range regions {
		p, err := startNode(ctx, m.config.Binary, region, m.nodeFile(i), m.nodeLog(i), flags...)
		if err != nil {
			return err
		}
		m.processes = append(m.processes, p)
	}
	return nil
}

// died returns an error for the first node that has exited, or nil if all are running.
func (m *Mesh) died() error {
	for _, p := range m.processes {
		select {
		case <-p.done:
			return fault.New(fault.Unavailable, "the node in %s has stopped (%s): see its log above", p.region,
				p.outcome())
		default:
		}
	}
	return nil
}

func (m *Mesh) nodeFile(i int) string { return filepath.Join(m.dir, regions[i], "node.yaml") }
