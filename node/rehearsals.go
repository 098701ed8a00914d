package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring/kms"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/checks/rehearsal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// rehearsals is the part of the self-check that contacts other machines. It supplies package rehearsal with
// the inputs that a restart or a replacement of this node would use.
type rehearsals struct {
	parts
	nodeID  string
	running Config
	env     Env
	view    func() *state.View
	viewAge func() (age time.Duration, known bool)

	seal, join *rehearsal.Trial
	vaultToken *rehearsal.VaultToken
}

func newRehearsals(self *local, views *viewSource, round time.Duration) *rehearsals {
	r := &rehearsals{nodeID: self.id.NodeID, running: self.config, env: self.env, view: views.Load,
		viewAge: views.freshness.Age}

	r.seal = rehearsal.NewTrial(rehearsal.Config{Kind: iapmeshv1.WarningKind_WARNING_KIND_RESTART,
		Prepare: r.planSeal, FleetSize: r.fleetSize, Round: round, Now: r.env.Now, PassedAtStart: true})
	r.join = rehearsal.NewTrial(rehearsal.Config{Kind: iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY,
		Prepare: r.planJoin, FleetSize: r.fleetSize, Round: round, Now: r.env.Now, Passive: r.env.PassiveProbes})
	r.vaultToken = rehearsal.NewVaultToken(func(ctx context.Context) (left, lifetime time.Duration, err error) {
		return kms.RenewVaultToken(ctx, kms.Config{})
	}, r.seal.Suspect, self.logger)

	r.addTask(stageBackground, "seal rehearsal", r.seal.Run)
	r.addTask(stageBackground, "join rehearsal", r.join.Run)
	r.addTask(stageBackground, "Vault token", r.vaultToken.Run)
	return r
}

// addWarnings returns the self-check's other warnings together with the rehearsals' warnings.
func (r *rehearsals) addWarnings(others []*iapmeshv1.Warning) []*iapmeshv1.Warning {
	out := slices.Clip(others)
	for _, w := range []*iapmeshv1.Warning{r.seal.Warning(), r.join.Warning()} {
		// The leader shows one warning per kind and subject, so a warning about a file takes priority.
		if w != nil && !slices.ContainsFunc(others, func(o *iapmeshv1.Warning) bool { return o.Kind == w.Kind }) {
			out = append(out, health.ForReport([]*iapmeshv1.Warning{w})...)
		}
	}
	return out
}

// request implements doctor.Node.Rehearse.
func (r *rehearsals) request(ctx context.Context) (unfinished []string) {
	sealDone, joinDone := r.seal.Request(), r.join.Request()

	if wait.For(ctx, sealDone) != nil && r.seal.Attempting() {
		unfinished = append(unfinished, "unseal its data directory with the KMS")
	}
	if wait.For(ctx, joinDone) != nil && r.join.Attempting() {
		unfinished = append(unfinished, "complete a dry run of a join")
	}
	return unfinished
}

func (r *rehearsals) fleetSize() int {
	v := r.view()
	if v == nil {
		return 0
	}
	return len(v.Keyring.TrustedNodes())
}

// nextConfig returns the configuration that the node would load if it were started now, and whether it is
// valid. The self-check already warns about an invalid configuration.
func (r *rehearsals) nextConfig() (c Config, valid bool) {
	if r.env.Reload == nil {
		return r.running, true
	}
	c, err := r.env.Reload()
	return c, err == nil && c.Validate() == nil
}

// planSeal returns a plan that unseals the data directory in the same way as startup does. The plan is empty
// unless one of the key providers is a remote service.
func (r *rehearsals) planSeal(ctx context.Context) rehearsal.Plan {
	config, valid := r.nextConfig()
	if !valid {
		config = r.running // keep renewing the Vault token while node.yaml is invalid
	}

	// Without openers, Wraps calls no service. The error is ignored because the self-check reports an
	// unreadable seal.json.
	wraps, _ := seal.Directory{Path: config.DataDir, URLs: config.Seal}.Wraps(ctx)
	var services []string
	hasVault, hasAlternative := false, false
	for _, w := range wraps {
		if isKeyService(w.URL) {
			services = append(services, w.URL)
		}
		if strings.HasPrefix(w.URL, "hashivault://") {
			hasVault = true
		} else if w.Err == nil || isKeyService(w.URL) {
			hasAlternative = true
		}
	}
	if len(services) == 0 {
		return rehearsal.Plan{}
	}

	plan := rehearsal.Plan{Subject: r.nodeID, Inputs: fmt.Sprint(config.DataDir, services, hasAlternative)}
	plan.Attempt = func(ctx context.Context) error {
		_, err := identity.Read(ctx, config.SealedDirectory())
		if err != nil {
			return fmt.Errorf("a restart would probably fail: %s", strings.Join(strings.Fields(err.Error()), " "))
		}
		return nil
	}

	if hasVault {
		r.vaultToken.Start()
	}
	if hasVault && !hasAlternative {
		plan.Problem = r.vaultToken.Problem()
	}
	return plan
}

// planJoin returns a plan that checks the join settings that a replacement node with the same node.yaml would
// use.
func (r *rehearsals) planJoin(context.Context) rehearsal.Plan {
	config, valid := r.nextConfig()
	if !valid {
		return rehearsal.Plan{}
	}

	join := rehearsal.Join{NodeID: r.nodeID, Roles: config.KeyringRoles(), Region: config.Region,
		TokenFile: config.Join.Token.File != "", View: r.view, Now: r.env.Now,
		Inputs: fmt.Sprint(config.joinAddresses(), config.Join.Token, config.Roles, config.Region)}
	join.Key, join.Source = rereadJoinKey(config.Join.Key, r.env.Reload != nil)
	join.Inline = config.Join.Key.Text != ""

	// Skip the dry run while the node is disconnected from the leader: every address may fail, and other
	// warnings explain why.
	if age, known := r.viewAge(); join.Key != "" && known && age <= maxAgeForDryRun {
		join.Request = r.dryRunRequest(config)
	}
	return join.Plan()
}

// dryRunRequest returns a join request without a key, or nil if the tunnel endpoint is invalid.
func (r *rehearsals) dryRunRequest(config Config) *enroll.Request {
	via, err := config.viaEntrance(r.env)
	if err != nil {
		return nil
	}

	request := &enroll.Request{Addresses: config.joinAddresses(), Pinned: func(pin [32]byte) peer.Pinned {
		return peer.Pinned{Pin: pin, NetDial: r.env.NetDial, Via: via, Clock: r.env.Now}
	}}
	if !config.Join.Token.isZero() {
		request.Token = config.Join.Token.read
	}
	return request
}

// rereadJoinKey reads the join key from its source again. It returns "" for environment variables, file
// descriptors and systemd credentials: they were copied when the node started, and do not show which key a
// replacement would get.
func rereadJoinKey(key Credential, configIsReread bool) (text, source string) {
	if key.Text != "" && configIsReread {
		return key.Text, "in node.yaml"
	}
	if key.File == "" || readsOnce(key) || credential.FromSystemd(key.File) {
		return "", ""
	}

	text, _ = key.Read() // the file is often deleted after the join
	return text, key.File
}
