package node

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// export makes what sends the stored records to receivers outside the mesh.
func (a *assembly) export() error {
	for _, c := range a.config.Audit.Export {
		e, err := a.collector.NewExporter(c.Name, export.New(c, os.Stdout, a.logger))
		if err != nil {
			return err
		}
		a.base = append(a.base, part{"audit export " + c.Name, func(ctx context.Context) error {
			// Without a view it is not known which records a node may write.
			if _, err := a.source.Wait(ctx, func(*state.View) bool { return true }); err != nil {
				return err
			}
			return e.Run(ctx)
		}})
	}
	return nil
}

// archiveRecords compresses and indexes what the aggregator stores.
func (a *assembly) archiveRecords(ctx context.Context) error {
	// Without a view it is not known which records a node may write.
	if _, err := a.source.Wait(ctx, func(*state.View) bool { return true }); err != nil {
		return err
	}
	return a.collector.Run(ctx)
}

// deleteOldRecords keeps the aggregator's store within its limits, once a minute. It waits until the leader's
// clock agrees with this one: what is deleted does not come back.
func (a *assembly) deleteOldRecords(ctx context.Context) error {
	var last time.Time
	for range wait.Ticks(ctx, time.Second) {
		off := a.membership.ClockOffset()
		if off > keyring.Skew {
			a.clock.Dispute()
		}
		if a.membership.LastAnswer().IsZero() || off.Abs() > keyring.Skew || a.env.Now().Sub(last) < time.Minute {
			continue
		}
		last = a.env.Now()
		if err := a.collector.DeleteOld(); err != nil {
			a.logger.Error("cannot delete old audit records; trying again in a minute", "error", err)
		}
	}
	return nil
}

func (c *Config) validateExport() []error {
	var errs []error
	if (c.Audit.Keep != 0 || c.Audit.KeepBytes != 0) && !c.HasRole(keyring.RoleAggregator) {
		errs = append(errs, fault.New(fault.Invalid, "audit.keep and audit.keep_bytes: only a node with the "+
			"aggregator role stores other nodes' records; use audit.max_bytes to limit the node's own log"))
	}
	if keep := time.Duration(c.Audit.Keep); keep != 0 && keep < 24*time.Hour {
		errs = append(errs, fault.New(fault.Invalid, "audit.keep %s: must be at least 24h", keep))
	}
	if keep := c.Audit.KeepBytes; keep != 0 && keep < 1<<30 {
		errs = append(errs, fault.New(fault.Invalid, "audit.keep_bytes %d: must be at least 1073741824 (1 GiB)",
			keep))
	}
	if len(c.Audit.Export) > 0 && !c.HasRole(keyring.RoleAggregator) {
		errs = append(errs, fault.New(fault.Invalid, "audit.export: only a node with the aggregator role can "+
			"export records"))
	}
	seen := map[string]bool{}
	for i, e := range c.Audit.Export {
		field := fmt.Sprintf("audit.export[%d]", i)
		errs = append(errs, e.Validate(field))
		if seen[e.Name] {
			errs = append(errs, fault.New(fault.Invalid, "%s.name: duplicate name %.80q", field, e.Name))
		}
		seen[e.Name] = true
	}
	return errs
}
