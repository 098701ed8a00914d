package node

import (
	"cmp"
	"context"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/disk"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// disks detects hung writes in the data directory, whose subdirectories may be separate mounts. See
// docs/decisions/0075.
type disks struct {
	disk.Watch
	data, state, spool *disk.Disk
	audit              *disk.Disk // nil without the aggregator role
}

func newDisks(c *Config, env Env, logger *slog.Logger) *disks {
	d := &disks{Watch: disk.Watch{Logger: logger, BeforeWrite: env.BeforeWrite}}
	add := func(dir string) *disk.Disk { return d.Add(filepath.Join(c.DataDir, dir)) }
	d.data, d.spool = add(""), add(identity.SpoolDir)
	switch {
	case !c.HasRole(keyring.RoleControl):
		d.state = add(replicaDir)
	case c.Store.IsEtcd():
		d.state = d.data
	default:
		d.state = add(RaftDir)
	}
	if c.HasRole(keyring.RoleAggregator) {
		d.audit = add(CollectDir)
	}
	return d
}

// trouble returns an error if one of the disks needed to replicate the state or record decisions is hung.
func (d *disks) trouble() error {
	return cmp.Or(d.data.Trouble(), d.state.Trouble(), d.spool.Trouble())
}

// auditTrouble returns an error if the aggregator's disk hangs. Records then wait in the nodes' spools.
func (d *disks) auditTrouble() error {
	if d.audit == nil {
		return nil
	}
	return d.audit.Trouble()
}

// suspendWhileDiskHangs takes the node out of service until its disk recovers. The node keeps running, so
// that it can report the reason to the leader.
func (m *monitor) suspendWhileDiskHangs(ctx context.Context) error {
	suspended := false
	for range wait.Ticks(ctx, time.Second/2) {
		switch err := m.disks.trouble(); {
		case err != nil:
			suspended = true
			m.suspend(err)
			if m.control != nil {
				m.control.stepDown(ctx)
			}
		case suspended:
			suspended = false
			m.views.Resume()
		}
	}
	return nil
}

// suspend refuses all users and terminates their open requests, because a revocation may be blocked on the
// hung disk.
func (m *monitor) suspend(why error) {
	if v := m.views.Suspend(&state.Problem{Cause: state.CauseDisk, Err: why}); v != nil && m.proxy != nil {
		m.proxy.live.Recheck(v)
	}
}

// hungDiskWarnings returns a warning if the audit store's disk is the only hung disk. monitor.problem covers
// the other disks.
func (m *monitor) hungDiskWarnings() []*iapmeshv1.Warning {
	err := m.disks.auditTrouble()
	if err == nil || m.disks.trouble() != nil {
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT, Subject: m.id.NodeID,
		Text: err.Error()}}
}

// newSpaceWatcher returns a watcher for the free space of each directory that grows, because each may be a
// separate mount.
func newSpaceWatcher(self *local) *disk.Forecast {
	c := disk.ForecastConfig{File: filepath.Join(self.config.DataDir, spaceFile), Space: self.env.DiskSpace,
		Now: self.env.Now, Logger: self.quiet}
	if c.Space == nil {
		c.Space = system.DiskSpace
	}
	for _, dir := range []string{"", CollectDir, identity.SpoolDir, RaftDir} {
		c.Dirs = append(c.Dirs, filepath.Join(self.config.DataDir, dir))
	}
	return disk.NewForecast(c)
}

func (m *monitor) spaceWarnings() []*iapmeshv1.Warning {
	text := m.space.Trouble()
	if !m.engine.isStored(m.views.Revision()) {
		text = "changes are enforced but cannot be saved, so a restart would lose them: " +
			cmp.Or(text, "check the disk of "+filepath.Join(m.config.DataDir, replicaDir))
	}
	if text == "" {
		return nil
	}
	return []*iapmeshv1.Warning{
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_DISK, Subject: m.id.NodeID, Text: text},
	}
}
