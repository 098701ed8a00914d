package robustness_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

var errNotApplicable = errors.New("does not apply")

// machine is a host that can run one node after another. Each of these nodes has its own name.
type machine struct {
	*nodetest.Region
	etcd       *relay // nil unless it is a control node with the etcd engine
	generation int

	joined   bool // the machine has a data directory
	joinedAt int  // index of the step in which the node joined
	key      *key // the key with which a proxy joined
	up, cut  bool

	// stale means that the node may have missed a change since the last settle step.
	stale bool
	// evicted means that the node was revoked or quarantined, and must stop serving.
	evicted bool
	// optional means that the node may either serve or stop, for example because a backup does not know it.
	optional bool
	// released means that an earlier quarantine of the node has ended.
	released bool
}

func (m *machine) nodeName() string { return m.Config().Name }
func (m *machine) reachable() bool  { return m.up && !m.cut }
func (m *machine) mustServe() bool  { return m.joined && !m.evicted && !m.optional }

func (m *machine) isProxy() bool   { return slices.Contains(m.Config().Roles, "proxy") }
func (m *machine) isControl() bool { return slices.Contains(m.Config().Roles, "control") }

func (m *machine) ready() error {
	if status, body := m.Health(); status != http.StatusOK {
		return fmt.Errorf("%s is not ready: %d %s", m.nodeName(), status, strings.TrimSpace(body))
	}
	return nil
}

// id returns the node's current id, which changes when it rejoins. It is empty before the first join.
func (m *machine) id() string {
	var identity struct {
		ID string `json:"node_id"`
	}
	data, err := os.ReadFile(filepath.Join(m.DataDir(), "node.json"))
	if err != nil || json.Unmarshal(data, &identity) != nil {
		return ""
	}
	return identity.ID
}

// supervise restarts the nodes that exited in order to rejoin, as `iapmesh run` does, and marks other
// exited nodes as down.
func (c *cluster) supervise() {
	for _, m := range c.machines {
		if !m.up || m.Running() {
			continue
		}

		switch err := m.TryStop(); {
		case node.StartsAnew(err):
			m.Start()
		case m.mustServe():
			c.t.Fatalf("liveness: %s exited although it must serve: %v", m.nodeName(), err)
		default:
			m.up = false
		}
	}
}

// stop shuts all nodes down, the proxies first. A node may just have exited in order to rejoin.
func (c *cluster) stop() {
	for _, m := range slices.Concat(c.machines[len(c.controls):], c.controls) {
		if !m.up {
			continue
		}

		err := m.TryStop()
		if err != nil && m.mustServe() && !errors.Is(err, context.Canceled) {
			c.t.Errorf("liveness: %s exited although it must serve: %v", m.nodeName(), err)
		}
	}
}

// wipe deletes a machine's data, and configures it as a new node that joins with a key.
func (c *cluster) wipe(m *machine, keyFile string) {
	c.must(os.RemoveAll(m.DataDir()))
	*m = machine{Region: m.Region, etcd: m.etcd, generation: m.generation + 1, joinedAt: c.model.now}
	c.setCut(m, false)

	m.Configure(func(config *node.Config) {
		config.Name = fmt.Sprintf("%s-%d", m.Name, m.generation)
		config.Join = node.Join{Key: node.Credential{File: keyFile}, Timeout: node.Duration(c.patience)}
		for _, control := range c.controls {
			if control != m {
				config.Join.Addresses = append(config.Join.Addresses, control.API())
			}
		}
	})
}

// provision starts a new node on a machine, and waits until it has joined or was refused.
func (c *cluster) provision(m *machine, keyFile string) error {
	c.wipe(m, keyFile)
	if err := m.TryStart(); err != nil {
		return err
	}
	m.joined, m.up = true, true

	c.mesh.Eventually(m.nodeName()+" confirms its join", func() bool {
		return slices.ContainsFunc(c.status().Nodes, func(n *iapmeshv1.NodeStatus) bool {
			return n.Node.Name == m.nodeName() && n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE
		})
	})
	return nil
}

// retire stops a node and makes it leave the mesh. If it cannot leave, it remains a stopped member.
func (c *cluster) retire(m *machine) error {
	id := m.id()
	m.Stop()
	m.up = false

	ctx, cancel := context.WithTimeout(c.t.Context(), c.patience)
	defer cancel()
	if err := m.Leave(ctx); err != nil {
		return err
	}
	m.joined = false
	c.backup.left = append(c.backup.left, id)
	return nil
}

func (c *cluster) join(args []string) error {
	m := c.machine(args[0])
	if m.up || m.mustServe() {
		return errNotApplicable
	}
	k, err := c.activeKey(edgeKey)
	if err != nil {
		return err
	}

	if m.joined { // the disk is replaced, and the node may have rejoined under a new ID since it was distrusted
		c.audit.mayLose(m.id())
	}

	c.must(c.provision(m, c.keyFile(k.id)))
	m.key = k
	return nil
}

func (c *cluster) leave(args []string) error {
	m := c.machine(args[0])
	if !m.reachable() || !m.mustServe() || !c.hasQuorum() || !c.machine(aggregator).reachable() {
		return errNotApplicable
	}

	if err := c.retire(m); err != nil {
		c.t.Logf("%s stays in the mesh: %v", m.nodeName(), err)
	}
	return nil
}

func (c *cluster) crash(args []string) error {
	m := c.machine(args[0])
	if !m.up {
		return errNotApplicable
	}
	c.kill(m)
	return nil
}

// kill has the effect of SIGKILL on a node that runs in this process: nothing that it sends or writes while
// it shuts down has any effect.
func (c *cluster) kill(m *machine) { c.killThen(m, func() {}) }

// killThen is like kill, but calls dead as soon as the node can no longer have any effect.
func (c *cluster) killThen(m *machine, dead func()) {
	if !m.up {
		return
	}
	wasCut := m.cut
	c.setCut(m, true)

	disk := c.readDisk(m)
	dead()
	_ = m.TryStop() // a killed process has no exit status of its own
	m.up = false
	c.writeDisk(m, disk)

	c.setCut(m, wasCut)
}

func (c *cluster) restart(args []string) error {
	m := c.machine(args[0])
	if m.up || !m.joined {
		return errNotApplicable
	}

	m.Start()
	m.up = true
	c.eventually("liveness", func() error {
		if status, _ := m.Health(); status == 0 && m.up {
			return fmt.Errorf("%s does not answer health checks", m.nodeName())
		}
		return nil
	})
	return nil
}

func (c *cluster) partition(args []string) error {
	m := c.machine(args[0])
	if !m.reachable() {
		return errNotApplicable
	}
	c.setCut(m, true)
	return nil
}

func (c *cluster) heal(args []string) error {
	m := c.machine(args[0])
	if !m.cut {
		return errNotApplicable
	}
	c.setCut(m, false)
	return nil
}

func (c *cluster) setCut(m *machine, cut bool) {
	m.cut = cut
	if m.etcd != nil {
		m.etcd.setCut(cut)
	}

	if cut {
		c.mesh.Cut(m.Name)
	} else {
		c.mesh.Heal(m.Name)
	}
}

func (c *cluster) changeLeader([]string) error {
	if len(c.reachableControls()) < 3 {
		return errNotApplicable
	}
	_, err := c.mesh.TryTransferLeadership("")
	return err
}

// diskImage holds the files of a data directory, by path.
type diskImage map[string][]byte

// readDisk copies the data directory of a node that may be running. If two consecutive copies are equal, the
// directory had exactly this content at one moment.
func (c *cluster) readDisk(m *machine) diskImage {
	var previous diskImage
	for {
		disk := diskImage{}
		err := filepath.WalkDir(m.DataDir(), func(path string, entry fs.DirEntry, err error) error {
			if err == nil && entry.Type().IsRegular() {
				disk[path], err = os.ReadFile(path)
			}
			return err
		})
		if errors.Is(err, fs.ErrNotExist) { // a file was renamed meanwhile
			continue
		}
		c.must(err)

		if maps.EqualFunc(disk, previous, bytes.Equal) {
			return disk
		}
		previous = disk
	}
}

func (c *cluster) writeDisk(m *machine, disk diskImage) {
	c.must(os.RemoveAll(m.DataDir()))
	for path, data := range disk {
		c.must(os.MkdirAll(filepath.Dir(path), 0o700))
		c.must(os.WriteFile(path, data, 0o600))
	}
}
