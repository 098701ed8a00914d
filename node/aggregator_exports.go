package node

import (
	"context"
	"os"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// drainExportsWithin is how long a stopping aggregator may take to export its last records.
const drainExportsWithin = 3 * time.Second

// auditExport pairs an audit.export entry with its exporter.
type auditExport struct {
	name     string
	exporter *collect.Exporter
}

// addExports creates the configured exports. They stop after the aggregator has stored its last record.
func (a *aggregatorRole) addExports() error {
	for _, c := range a.config.Audit.Export {
		exporter, err := a.collector.NewExporter(c.Name, export.New(c, os.Stdout, a.logger))
		if err != nil {
			return err
		}

		e := auditExport{c.Name, exporter}
		a.exports = append(a.exports, e)
		a.addTask(stageFoundation, "audit export "+c.Name, a.views.afterFirstView(a.exportUntilDrained(e)))
	}
	return nil
}

// exportUntilDrained returns a task that runs the export and keeps exporting briefly after its context is
// canceled, because the node may never run again.
func (a *aggregatorRole) exportUntilDrained(e auditExport) func(context.Context) error {
	return func(ended context.Context) error {
		ctx, stop := context.WithCancel(context.WithoutCancel(ended))
		defer stop()
		defer context.AfterFunc(ended, func() {
			limited, cancel := context.WithTimeout(ctx, drainExportsWithin)
			defer cancel()
			e.exporter.Drain(limited)
			stop()
		})()

		err := e.exporter.Run(ctx)
		if waiting := e.exporter.Status().Waiting; waiting > 0 {
			a.logger.Warn("stopping with unexported audit records: only this node exports them, when it runs again",
				"export", e.name, "records", waiting)
		}
		return err
	}
}

// describeExports returns the state of the exports, for the node's report. The result is never nil, so that
// the leader can tell an aggregator without exports from a node that does not run the role.
func (a *aggregatorRole) describeExports() *iapmeshv1.AuditExports {
	out := &iapmeshv1.AuditExports{}
	for _, e := range a.exports {
		status := e.exporter.Status()
		described := &iapmeshv1.AuditExport{Name: e.name, Waiting: status.Waiting,
			StalledSince: state.Stamp(status.StalledSince)}
		if status.Err != nil && !status.StalledSince.IsZero() {
			described.Error = health.Clip(status.Err.Error())
		}
		out.Exports = append(out.Exports, described)
	}

	health.LimitExports(out)
	return out
}
