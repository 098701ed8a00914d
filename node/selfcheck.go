package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/checks/expiry"
	"github.com/iapmesh/iapmesh/node/doctor"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const selfCheckEvery = 15 * time.Second

// selfCheck looks for problems that will affect a currently healthy node later: expiring certificates, and
// anything that would make a restart or a replacement fail. It runs the checks of "iapmesh check" and the
// rehearsals in rehearsals.go. See docs/decisions/0116.
type selfCheck struct {
	nodeID  string
	running Config // configuration that the node was started with
	// reload returns the configuration for the next start. If nil, running is used.
	reload    func() (Config, error)
	view      func() *state.View
	hostFiles func(*state.View) []string // see expiry.Local.FileWarnings
	expiry    expiry.Local
	every     time.Duration
	now       func() time.Time
	logger    *slog.Logger

	rehearsals *rehearsals // may be nil

	blockedSince time.Time // zero if the last round found no restart problem
	logged       string

	warnings atomic.Pointer[[]*iapmeshv1.Warning]
}

func newSelfCheck(self *local, views *viewSource, hosts *doctor.Hosts) *selfCheck {
	s := &selfCheck{
		nodeID: self.id.NodeID, running: self.config, reload: self.env.Reload, view: views.Load,
		hostFiles: hosts.Files, every: selfCheckEvery, now: self.env.Now, logger: self.logger,
		expiry: expiry.Local{NodeID: self.id.NodeID, Files: self.config.pemFiles().certificates,
			Secrets: self.member},
	}
	if self.env.ProbeEvery > 0 && !self.env.PassiveProbes {
		s.every = self.env.ProbeEvery
	}

	s.rehearsals = newRehearsals(self, views, s.every)
	return s
}

// Warnings returns the warnings from the last round of checks. It never blocks on a disk.
func (s *selfCheck) Warnings() []*iapmeshv1.Warning {
	var warnings []*iapmeshv1.Warning
	if last := s.warnings.Load(); last != nil {
		warnings = *last
	}
	if s.rehearsals == nil {
		return warnings
	}
	return s.rehearsals.addWarnings(warnings)
}

// Run runs the checks periodically until ctx is canceled.
func (s *selfCheck) Run(ctx context.Context) error {
	for range wait.NowAndTicks(ctx, s.every) {
		// A read from a hanging mount cannot be interrupted, and must not delay the node's shutdown. A round
		// changes no file, so it is safe to abandon.
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.round(ctx)
		}()

		if wait.For(ctx, done) != nil {
			return nil
		}
	}
	return nil
}

func (s *selfCheck) round(ctx context.Context) {
	now := s.now()
	warnings := s.restartWarnings(ctx, now)

	// hostFiles lists the certificate files whose expiry is reported per host instead of per file. That is
	// unknown until there is a view, so start by assuming that it applies to all files.
	var hostFiles []string
	for _, f := range s.running.TLS.Certificates {
		hostFiles = append(hostFiles, f.CertFile)
	}
	v := s.view()
	if v != nil {
		hostFiles = s.hostFiles(v)
	}

	warnings = append(warnings, joinByKind(s.expiry.FileWarnings(now, hostFiles))...)
	if v != nil {
		warnings = append(warnings, s.expiry.SecretWarnings(v, now)...)
	}

	warnings = health.ForReport(warnings)
	s.warnings.Store(&warnings)
}

// joinByKind merges this node's warnings of the same kind, because the leader shows only one warning per kind
// and subject.
func joinByKind(warnings []*iapmeshv1.Warning) (out []*iapmeshv1.Warning) {
	for _, w := range warnings {
		i := slices.IndexFunc(out, func(o *iapmeshv1.Warning) bool { return o.Kind == w.Kind })
		if i < 0 {
			out = append(out, w)
		} else {
			out[i].Text += "; " + w.Text
		}
	}
	return out
}

// restartWarnings returns a warning if two consecutive rounds find a problem. One round is not enough,
// because a renewal replaces the certificate and its key separately and a round may run in between.
func (s *selfCheck) restartWarnings(ctx context.Context, now time.Time) []*iapmeshv1.Warning {
	problems := s.restartProblems(ctx)
	if len(problems) == 0 {
		s.blockedSince, s.logged = time.Time{}, ""
		return nil
	}
	if s.blockedSince.IsZero() {
		s.blockedSince = now
		return nil
	}

	text := strings.Join(problems, "; ")
	if text != s.logged && ctx.Err() == nil {
		s.logger.Warn("the periodic self-check found a problem that would probably prevent this node from "+
			"restarting", "reason", text)
		s.logged = text
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_RESTART, Subject: s.nodeID,
		Since: state.Stamp(s.blockedSince), Text: "a restart would probably fail: " + text}}
}

func (s *selfCheck) restartProblems(ctx context.Context) (problems []string) {
	config := s.running
	if s.reload != nil {
		var err error
		config, err = s.reload()
		if err != nil {
			return []string{describeUnreadable(err)}
		}
	}

	// Name only the field: viewers can read warnings, and an invalid value in node.yaml may be a misplaced
	// secret.
	invalid := fault.List(config.Validate())
	if len(invalid) > 0 {
		return []string{"node.yaml has an error in " + fieldOf(invalid[0])}
	}

	_, err := identity.ReadPublic(config.DataDir)
	// Report a missing node.json here, because Preflight would assume that the node is about to join for the
	// first time.
	if fault.Is(err, fault.NotFound) && config.DataDir == s.running.DataDir {
		return []string{fmt.Sprintf("data_dir: node.json is missing from %s", config.DataDir)}
	}

	refused := errors.Join(config.Preflight(false), config.Check())
	for _, err := range slices.Concat(config.startBlockers(ctx), fault.List(refused)) {
		problems = append(problems, describeProblem(err))
	}
	return problems
}

// fieldOf returns the field of node.yaml that an error concerns.
func fieldOf(err error) string {
	if pending, ok := errors.AsType[*PendingError](err); ok {
		return pending.Field
	}
	return cmp.Or(diag.Field.In(err), "a setting")
}

// describeProblem returns the text of an error, unless it may quote a key or a token that was pasted into a
// field for a file or a command. It names a missing file only if the file's directory exists.
func describeProblem(err error) string {
	if _, ok := errors.AsType[*exec.Error](err); ok {
		return fieldOf(err) + " names a program that cannot be run"
	}

	failed, ok := errors.AsType[*fs.PathError](err)
	if !ok {
		return err.Error()
	}

	dir := filepath.Dir(failed.Path)
	_, dirErr := os.Stat(dir)
	isBareName := dir == filepath.Dir(dir) // the directory is "." or "/"
	if errors.Is(err, fs.ErrPermission) || dirErr == nil && !isBareName {
		return err.Error()
	}
	return fieldOf(err) + " names a file that cannot be opened: " + failed.Err.Error()
}

// describeUnreadable explains why node.yaml cannot be loaded, without quoting any of its content.
func describeUnreadable(err error) string {
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		return "node.yaml cannot be read: " + failed.Error()
	}
	if p, ok := errors.AsType[*strictyaml.Problem](err); ok && p.Line > 0 {
		return fmt.Sprintf("node.yaml has an error at %s:%d", p.File, p.Line)
	}
	return "node.yaml cannot be parsed"
}
