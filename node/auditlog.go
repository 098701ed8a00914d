package node

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"net/netip"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/searchlog"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/auditaccess"
	"github.com/iapmesh/iapmesh/node/checks/disk"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/signin/adminrefusals"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// auditLog writes this node's own audit records to its spool.
type auditLog struct {
	*local
	parts
	spool         *spool.Spool
	refusals      *spool.Refusals // refusals of anonymous requests
	adminRefusals *adminrefusals.Recorder
	searches      *searchlog.Queue // searches served by this node but not yet recorded
}

func openAuditLog(self *local) (*auditLog, error) {
	s, err := spool.Open(spool.Config{
		Dir: filepath.Join(self.config.DataDir, identity.SpoolDir), Node: self.id.NodeID,
		Region: self.config.Region, Mesh: self.id.MeshID, Signer: audit.SignWith(self.id.NodeKey()),
		SegmentBytes: self.config.Audit.SegmentBytes, MaxBytes: self.config.Audit.MaxBytes,
		Logger: self.quiet, Registerer: self.registry, Now: self.env.Now, Writing: self.disks.spool.Writing,
	})
	if err != nil {
		return nil, err
	}
	self.stop.onClose(func() { _ = s.Close() })

	l := &auditLog{local: self, spool: s, refusals: spool.NewRefusals(s, self.logger)}
	l.searches = searchlog.NewQueue(searchlog.Config{Gap: l.Gap, Logger: l.logger, Registerer: l.registry})
	l.adminRefusals = adminrefusals.New(adminrefusals.Config{
		IsControl: self.config.HasRole(keyring.RoleControl), Logger: self.logger, Now: self.env.Now,
		Append: func(r *audit.Record) error {
			_, err := s.Append(r)
			return err
		},
	})

	l.addTask(stageFoundation, "spool", s.Run)
	l.addTask(stageBackground, "refusals", l.refusals.Run)
	l.addTask(stageBackground, "refused administration", l.adminRefusals.Run)
	l.addTask(stageBackground, "audit searches", l.searches.Run)
	return l, nil
}

func newAuditAccess(
	self *local, views *viewSource, log *auditLog, leader *leaderclient.Client,
) *auditaccess.Guard {
	return auditaccess.New(auditaccess.Config{
		NodeID: self.id.NodeID, IsControl: self.config.HasRole(keyring.RoleControl), View: views.Load,
		CallerAdmin: views.callerAdmin, CallerNode: callerNode, Leader: leader,
		Record: log.Record, Refusals: log.adminRefusals, Searches: log.searches, Logger: self.logger,
		Now: self.env.Now,
	})
}

// RecordSearch queues an audit record for a search made in this node's console. The record is written as soon
// as the spool has room.
func (l *auditLog) RecordSearch(s searchlog.Search) {
	l.searches.Add(s, func(ctx context.Context) error {
		return l.Record(context.WithoutCancel(ctx), s.Record(l.env.Now()))
	})
}

// Record appends a record and waits until it is durable. It fails if the disk hangs.
func (l *auditLog) Record(ctx context.Context, r *audit.Record) error {
	if err := l.disks.spool.Trouble(); err != nil {
		return fmt.Errorf("record %s: %w", r.Kind, err)
	}
	ctx, cancel := context.WithTimeout(ctx, disk.HangsAfter)
	defer cancel()
	ticket, err := l.spool.Append(r)
	if err != nil {
		return fmt.Errorf("record %s: %w", r.Kind, err)
	}
	if err := ticket.Wait(ctx); err != nil {
		return fmt.Errorf("record %s: %w", r.Kind, err)
	}
	return nil
}

// Admits returns the error that the spool would currently return for r, or nil if it would accept r.
func (l *auditLog) Admits(r *audit.Record) error { return l.spool.Admits(*r) }

// Gap counts a record that could not be written.
func (l *auditLog) Gap(reason string) { l.spool.Gap("", reason) }

// CountRefusal counts a refused request from an authenticated caller instead of writing a separate record for
// it.
func (l *auditLog) CountRefusal(source netip.Addr, r *audit.Record) { l.adminRefusals.Count(source, r) }

// Ship signs the pending records so that they are sent immediately. The returned function reports whether an
// aggregator has stored them.
func (l *auditLog) Ship() (stored func() bool) {
	target := l.spool.End()
	l.spool.Hasten()
	return func() bool {
		current := l.spool.End()
		if current.Run != target.Run { // runs are uploaded in order
			return current.Stored > 0
		}
		return current.Stored >= target.Size
	}
}

// Lag returns how long records have been waiting for an aggregator.
func (l *auditLog) Lag() time.Duration { return l.spool.Lag() }

// end returns how far the log has been written, and how much of it aggregators have stored.
func (l *auditLog) end() *iapmeshv1.AuditLogEnd {
	end := l.spool.End()
	return &iapmeshv1.AuditLogEnd{Run: end.Run.String(), Size: end.Size, Stored: end.Stored}
}

// maxWaitingForGroups is the backlog above which records of users' groups are dropped. Proxies trigger these
// records, and a compromised proxy must not fill the spool in which the leader records administrators'
// actions.
const maxWaitingForGroups = 10_000

// recordGroups appends an audit record of a user's groups. A failure is only logged; `iapmesh explain` points
// out when the record is missing.
func (l *auditLog) recordGroups(r *audit.Record) {
	if l.spool.Depth() >= maxWaitingForGroups {
		l.quiet.Warn("cannot record a user's groups in the audit log: too many records are waiting for an " +
			"aggregator")
	} else if _, err := l.spool.Append(r); err != nil {
		l.quiet.Warn("cannot record a user's groups in the audit log", "error", err)
	}
}

// nodeKeyOf returns a node's public key regardless of the node's state, because its earlier audit records
// must remain verifiable.
func (s *viewSource) nodeKeyOf(id string) (ed25519.PublicKey, error) {
	v := s.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	n := v.Keyring.Node(id)
	if n == nil {
		return nil, fault.New(fault.NotFound, "no node %s", id)
	}
	return n.PublicKey, nil
}

// writerOf returns the node attributes against which the node's audit records are validated, or nil if the
// node is unknown.
func (s *viewSource) writerOf(id string) *audit.Writer {
	// Avoid Load here: after a restore, its view includes placeholders for the new control nodes, which lack
	// their other roles and their key.
	v := s.Followed()
	if v == nil || v.Keyring.Node(id) == nil {
		return nil
	}
	n := v.Keyring.Node(id)
	return &audit.Writer{
		Node: n.ID, Region: n.Region, ProvisioningKey: n.ProvisioningKey, Control: n.HasRole(keyring.RoleControl),
		Proxy: n.HasRole(keyring.RoleProxy),
	}
}

// controlWriter is like writerOf, but returns nil for anything except a trusted control node. A revoked node
// can still upload its audit log, and could backdate the records.
func (s *viewSource) controlWriter(id string) *audit.Writer {
	if w := s.writerOf(id); w != nil && w.Control && s.trusts(id) {
		return w
	}
	return nil
}

// consoleRefusals records the console's refusals. Anyone can cause a failed sign-in without a user, so those
// count against the limits for anonymous requests.
type consoleRefusals struct{ log *auditLog }

// Record logs and audits a refusal, or only counts it if there were too many.
func (c consoleRefusals) Record(source netip.Addr, r *audit.Record) {
	if r.Actor.Subject == "" {
		c.log.refusals.Record(source, r)
		return
	}
	c.log.adminRefusals.Record(source, r)
}
