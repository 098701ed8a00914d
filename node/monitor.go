package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/ship"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/checks/disk"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/doctor"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/certlist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// monitor observes the node's components, and describes their health to the leader, to /readyz and /metrics,
// and to "iapmesh doctor". It is created last, and no role depends on it.
type monitor struct {
	core
	roles
	parts
	hosts        doctor.Hosts
	certificates *proxy.Certificates // nil if the node listens for neither users nor a console
	space        *disk.Forecast
	selfCheck    *selfCheck
	rolloutGate  *rolloutGate
	secretsCheck secretsCheck
	failingHosts routeScan[[]*iapmeshv1.FailingCertificate]
}

func newMonitor(c core, r roles, roleWarnings []warningSource) *monitor {
	m := &monitor{core: c, roles: r, hosts: doctor.Hosts{NodeID: c.id.NodeID}}
	if r.proxy != nil {
		m.hosts.Proxy = r.proxy.certificates
	}
	if r.proxy != nil && !c.config.DialOut {
		m.certificates, m.hosts.Users = r.proxy.certificates, r.proxy.certificates
	}
	if r.control != nil && r.control.consoleCertificates != nil {
		m.hosts.Console = r.control.consoleCertificates
		// The proxy has the same files as the console, and also the stored certificates.
		m.certificates = cmp.Or(m.certificates, r.control.consoleCertificates)
	}

	m.space = newSpaceWatcher(c.local)
	m.selfCheck = newSelfCheck(c.local, c.views, &m.hosts)
	m.addTask(stageBackground, "disks", m.suspendWhileDiskHangs)
	m.addTask(stageBackground, "disk space", m.space.Run)
	m.addTask(stageBackground, "self-check", m.selfCheck.Run)
	m.rolloutGate = newRolloutGate(c, r.control)
	m.include(m.selfCheck.rehearsals.parts, m.rolloutGate.parts)

	// These are all of the node's warning sources. Earlier ones take priority if the report is full. The leader
	// shows a kind as "unrecognized" unless node/control/rollout/reported.go lists it.
	m.warnings = slices.Concat([]warningSource{m.hungDiskWarnings, m.clockWarnings}, roleWarnings,
		[]warningSource{m.spaceWarnings, c.gossip.gapWarnings, m.selfCheck.Warnings})
	return m
}

// report returns the node's periodic report to the leader.
func (m *monitor) report() *iapmeshv1.NodeReport {
	log := m.auditLog.spool
	r := &iapmeshv1.NodeReport{
		Revision: state.RevisionProto(m.engine.inForce()), Version: Version(), Features: feature.All().Names(),
		Roles: state.RolesProto(m.config.KeyringRoles()), Addresses: state.AddressesProto(m.addresses),
		StartedAt: timestamppb.New(m.started), Clock: timestamppb.New(m.env.Now()), AuditLogEnd: m.auditLog.end(),
		SpoolDepth: log.Depth(), AuditLagMs: uint64(log.Lag().Milliseconds()), AuditFullness: log.Fullness(),
		CertificateExpiresAt: timestamppb.New(m.cert.Certificate().Leaf.NotAfter),
		DeviceCertificate:    m.devices.Next(m.views.Load(), m.env.Now()),
		RemovedProxies:       m.witness.Report(m.gossip.aliveNodes()),
	}
	if age, known := m.views.freshness.Age(); known {
		r.ViewAgeMs = uint64(age.Milliseconds())
	}
	if k := m.views.Snapshot(); k != nil {
		r.Dials = m.network.dials.Report(k, m.config.Region)
	}
	if raft := m.engine.raft; raft != nil {
		r.LogReached = raft.Reached()
	}
	if _, port, err := net.SplitHostPort(m.config.Listen.Console); err == nil {
		number, _ := strconv.ParseUint(port, 10, 16) // the configuration is validated
		r.ConsolePort = uint32(number)
	}
	if copied := m.engine.replica; copied != nil && !copied.Replaced().IsZero() {
		r.Replaced = state.RevisionProto(copied.Replaced())
	}

	m.describeFailures(r)
	if m.proxy != nil {
		m.proxy.describe(r)
	}
	if m.hosts.Users != nil {
		r.CertificateFiles = coverage.Report(m.proxy.certificates.FileNames())
		certlist.Describe(r.CertificateFiles, m.proxy.certificates.Files(), m.env.Now())
	}
	if m.aggregator != nil {
		r.UncopiedAggregators, r.BucketTrouble = m.aggregator.uncopied(), m.aggregator.bucketTrouble()
		r.AuditExports = m.aggregator.describeExports()
	}
	return r
}

// describeFailures adds the warnings, and the failures that are not specific to a role, to a report.
func (m *monitor) describeFailures(r *iapmeshv1.NodeReport) {
	for _, source := range m.warnings {
		r.Warnings = append(r.Warnings, source()...)
	}
	r.Warnings = health.ForReport(r.Warnings)

	if p := m.problem(); p != nil {
		r.Problem = clipProblem(p.Err.Error())
	}
	if m.certificates != nil {
		r.CertificateProblem = clipProblem(m.certificates.Problem(m.env.Now()))
	}
	if v := m.views.Load(); v != nil {
		r.FailingCertificates = m.failingHosts.get(v, func() []*iapmeshv1.FailingCertificate {
			return capList(m.hosts.Failing(v, m.env.Now()))
		})
		if r.CertificateProblem != "" {
			// The leader adds the routes of these hosts to the text, so the text must name their certificates.
			invalid, problem := m.hosts.Invalid(v, m.env.Now())
			r.InvalidCertificates = invalid
			r.CertificateProblem = cmp.Or(clipProblem(problem), r.CertificateProblem)
		}
	}

	for _, f := range m.failingAggregators() {
		r.FailingAggregators = append(r.FailingAggregators,
			&iapmeshv1.FailingAggregator{NodeId: f.Name, Error: f.Err.Error(), Since: timestamppb.New(f.Since)})
	}
	if m.rotator != nil {
		for _, f := range m.rotator.Failing() {
			r.FailingRotations = append(r.FailingRotations,
				&iapmeshv1.FailingRotation{KeyId: f.Key, Error: f.Error, Since: timestamppb.New(f.Since)})
		}
	}
}

// clipProblem truncates a message for a report, because the leader rejects reports that are too large.
func clipProblem(text string) string { return strings.ToValidUTF8(text[:min(len(text), 1<<10)], "") }

// capList truncates a list of failures to the length that the leader keeps.
func capList[T any](failures []T) []T { return failures[:min(len(failures), 16)] }

// reportClosed sends the final size of the audit log to the leader. All tasks must have stopped.
func (m *monitor) reportClosed(ctx context.Context) {
	end := m.auditLog.end()
	end.Closed = true
	m.leader.membership.ReportClosed(ctx, end)
}

// newDoctor returns the service with which control nodes run "iapmesh doctor" checks on this node.
func (m *monitor) newDoctor() *doctor.Node {
	n := &doctor.Node{
		Views: m.views.Source, Hosts: &m.hosts, Providers: idpclient.New(m.member, m.logger, m.env.Now),
		Caller: callerNode, Unready: m.unready, StoreTrouble: m.auditStoreTrouble, SelfCheck: m.selfCheck.Warnings,
		Dial: m.network.dialPlain, DialAggregator: m.network.handshake(peer.ProtoAudit), Key: m.id.NodeKey(),
		LookupHost: m.env.LookupHost, CheckEntrance: m.network.checkEntrance, Now: m.env.Now,
		DialOut: func() *iapmeshv1.DialOutReport { return nil }, Rehearse: m.selfCheck.rehearsals.request,
	}
	if p := m.proxy; p != nil {
		n.Targets, n.Forwarders, n.DialOut = p.server.Targets, p.server.UntrustedForwarders, p.describeDialOut
		// Use the proxy's own sign-in component, so that the provider problems that doctor finds are also
		// reported as warnings.
		n.Providers = p.signIn
	}
	return n
}

func (m *monitor) failingAggregators() []ship.FailingAggregator {
	failing := m.shipper.Failing() // read before the view, so that the view is at least as new
	return stillAggregators(m.views.Load(), failing)
}

// stillAggregators filters removed aggregators out of failing, because they are never retried. v may be nil
// only if failing is empty.
func stillAggregators(v *state.View, failing []ship.FailingAggregator) []ship.FailingAggregator {
	return slices.DeleteFunc(failing, func(f ship.FailingAggregator) bool {
		n := v.Keyring.Nodes[f.Name]
		return n == nil || !n.Trusted() || !n.HasRole(keyring.RoleAggregator)
	})
}

// jumpToWarn is the smallest clock jump that triggers a warning. A reboot looks like a smaller jump.
const jumpToWarn = 30 * time.Minute

// clockWarnings warns while a clock jump delays deletions or rotations that the mesh depends on.
func (m *monitor) clockWarnings() []*iapmeshv1.Warning {
	r := m.clock.Read()
	if r.Jump().Abs() < jumpToWarn || !m.hasTimedWork() {
		return nil
	}
	until := phrase.Time(r.Now.Add(r.Left))
	text := fmt.Sprintf("the clock has jumped forward from %s to %s, or the node was not running in between. "+
		"Deletions and rotations that became due are postponed until %s on that clock. If the clock is correct, "+
		"no action is needed",
		phrase.Time(r.Confirmed), phrase.Time(r.Now), until)
	if r.Jump() < 0 {
		text = fmt.Sprintf("the clock has jumped back from %s to %s, which delays deletions and rotations. The "+
			"node does not trust the new time until %s on that clock. If the clock is correct, no action is needed",
			phrase.Time(r.Latest), phrase.Time(r.Now), until)
	}
	return []*iapmeshv1.Warning{
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_CLOCK_STEP, Subject: m.id.NodeID, Text: text},
	}
}

// hasTimedWork reports whether this node performs time-based deletions or rotations, other than for its own
// session key.
func (m *monitor) hasTimedWork() bool {
	return m.control != nil && m.control.leads() || m.config.Audit.Keep != 0 || len(m.config.Rotate) > 0
}

// causeSecrets means that the node cannot decrypt its secrets. Package state cannot detect this, because it
// has no keys.
const causeSecrets state.Cause = "secrets"

// problem returns the reason why this node cannot use its state, or nil.
func (m *monitor) problem() *state.Problem {
	if err := m.disks.trouble(); err != nil {
		return &state.Problem{Cause: state.CauseDisk, Err: err}
	}
	v := m.views.Load()
	if v == nil {
		return nil
	}
	if v.Problem != nil {
		return v.Problem
	}
	if err := m.secretsCheck.check(v, m.member); err != nil {
		return &state.Problem{Cause: causeSecrets, Err: fmt.Errorf("this node cannot decrypt its secrets: %w", err)}
	}
	return nil
}

// secretsCheck verifies that the node can decrypt its secrets. It repeats the check whenever a secret
// changes.
type secretsCheck struct {
	mu   sync.Mutex
	view *state.View // last view checked; guarded by mu
	err  error       // result of that check; guarded by mu
}

func (c *secretsCheck) check(v *state.View, member seal.Member) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.view == v || c.view != nil && secrets.Same(c.view.Keyring, v.Keyring):
	case c.view != nil && c.err == nil:
		c.err = secrets.CheckSince(c.view.Keyring, v.Keyring, member)
	default:
		c.err = secrets.Check(v.Keyring, member)
	}
	c.view = v
	return c.err
}
