package secrets

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type sshServer struct {
	iapmeshv1.UnimplementedSSHServiceServer
	*Service
}

// GetSSHCA implements SSHService.
func (s *sshServer) GetSSHCA(
	ctx context.Context, req *iapmeshv1.GetSSHCARequest,
) (*iapmeshv1.GetSSHCAResponse, error) {
	v, groups, err := s.awaitSSHKeys(ctx, req.Route)
	if err != nil {
		return nil, err
	}
	host, err := sshca.Keys{Node: s.NodeID, Secrets: s.Member}.HostKey(v)
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.GetSSHCAResponse{HostKey: sshca.Line(host.PublicKey()),
		Warnings: sshWarnings(v, req.Route)}
	keys, newest := sshca.InForce(v.Keyring, groups...), revision.Revision{}
	for _, k := range keys {
		out.Keys = append(out.Keys, state.SigningKeyProto(k))
		if newest.Before(k.Revision) {
			newest = k.Revision
		}
	}

	out.Rollout = s.Rollout(newest)
	out.TrustedUserCaKeys, err = sshca.File(keys)
	return out, err
}

// sshKeysWait limits how long a request waits for the leader to create SSH CAs.
const sshKeysWait = 20 * time.Second

// awaitSSHKeys waits until a route's SSH CAs are up to date, and returns the view and the CAs' recipient
// groups. Without the wait, a trust file fetched just after an apply or a revocation could lack a key or
// contain a stolen key.
func (s *Service) awaitSSHKeys(ctx context.Context, route string) (*state.View, []string, error) {
	ctx, cancel := context.WithTimeout(ctx, sshKeysWait)
	defer cancel()
	if err := s.CatchUp(ctx); err != nil {
		return nil, nil, err
	}

	for {
		changed := s.Source.Changed()
		v, err := s.View()
		if err != nil {
			return nil, nil, err
		}

		groups, known := sshca.NeedsOf(v)[route]
		switch {
		case !known:
			return nil, nil, fault.About(fault.New(fault.NotFound, "there is no route %.80q with an ssh:// upstream",
				route), diag.Route.Ref(route))
		case len(groups) == 0:
			return nil, nil, fault.New(fault.Invalid, "no proxy serves route %s: give its upstream a region", route)
		case !slices.ContainsFunc(groups, func(group string) bool { return !hasSSHKey(v.Keyring, group) }):
			return v, groups, nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil, nil, fault.New(fault.Unavailable, "the SSH CA for route %s has not been created yet: check "+
				"the leader's log", route)
		}
	}
}

// hasSSHKey reports whether a recipient group has an active SSH CA that is not about to be replaced because
// of a revocation.
func hasSSHKey(s *keyring.Snapshot, group string) bool {
	a := s.Groups[group]
	return a != nil && sshca.Find(s, group, keyring.SigningActive) != nil &&
		!slices.ContainsFunc(a.Wraps, func(w keyring.Wrap) bool {
			return s.Nodes[w.Node] == nil || s.Nodes[w.Node].State == keyring.NodeRevoked
		})
}

// sshWarnings returns caveats for an administrator who fetches a route's trust file.
func sshWarnings(v *state.View, route string) (out []string) {
	at := slices.IndexFunc(v.Config.Routes, func(r *resource.Route) bool { return r.Name == route })
	for _, u := range v.Config.Routes[at].Upstreams {
		if u.Region == "" {
			out = append(out, fmt.Sprintf("upstream %s has no region, so the file trusts all non-private regions "+
				"and changes whenever a region is added", u.URL))
		} else if !v.HasProxy(u.Region) {
			out = append(out, fmt.Sprintf("region %s has no proxy: nobody can log in to %s until one joins", u.Region,
				u.URL))
		}
	}
	return out
}

// RotateSSHCA implements SSHService. It makes one commit per recipient group. If the call is interrupted
// after the first commit, the leader completes the rest.
func (s *sshServer) RotateSSHCA(
	ctx context.Context, req *iapmeshv1.RotateSSHCARequest,
) (*iapmeshv1.RotateSSHCAResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}

	groups := slices.DeleteFunc(sshGroups(v), func(group string) bool {
		region, _ := keyring.RegionOfGroup(group)
		return req.Region != "" && req.Region != region
	})
	if len(groups) == 0 {
		return nil, fault.New(fault.NotFound, "no SSH CA matches: a region gets one with its first ssh:// route")
	}

	run := s.operations.Start(ctx, func(t *txn.Tx) (*iapmeshv1.Operation, error) {
		command := rotateCommand("ssh-ca", req.Force, "--region", req.Region)
		op := operation.New(t, operation.RotateSSHCA, txn.Caller(ctx), slices.Concat(command, groups)...)
		op.Items, op.Force, op.Command = groups, req.Force, command
		for _, k := range replaceableCAs(t.View.Keyring, groups...) {
			op.Replaces = append(op.Replaces, k.KID)
		}
		return op, nil
	})
	defer run.End()

	if err := s.rotateSSHGroup(ctx, run, groups[0]); err != nil {
		return nil, err
	}
	if err := s.continueSSHRotation(ctx, run); err != nil {
		return nil, err
	}

	out := &iapmeshv1.RotateSSHCAResponse{Rollout: s.Rollout(run.At)}
	var keys []*keyring.SigningKey
	after := s.Source.Load().Keyring
	for _, group := range groups {
		next := cmp.Or(sshca.Find(after, group, keyring.SigningAnnounced),
			sshca.Find(after, group, keyring.SigningActive))
		if next != nil { // nil if the CA was just revoked
			keys, out.Keys = append(keys, next), append(out.Keys, state.SigningKeyProto(next))
		}
	}
	out.Routes = sshca.NeedsOf(v).Routes(keys...)
	return out, nil
}

func (s *Service) continueSSHRotation(ctx context.Context, run *operation.Run) error {
	for run.More() {
		if err := s.rotateSSHGroup(ctx, run, run.Op.Items[run.Op.Done]); err != nil {
			return err
		}
	}
	return nil
}

// rotateSSHGroup rotates the CA of a recipient group, if that group is next in the operation.
func (s *Service) rotateSSHGroup(ctx context.Context, run *operation.Run, group string) error {
	var key seal.GroupKey
	act := func(ctx context.Context, _ string, decide func(*txn.Tx) error) (revision.Revision, error) {
		return s.actOnSSH(ctx, group, func(t *txn.Tx, opened seal.GroupKey) error {
			key = opened
			return decide(t)
		})
	}

	return run.Next(ctx, "rotate the SSH CA", act, func(t *txn.Tx, op *iapmeshv1.Operation) (bool, error) {
		if op.Items[op.Done] != group { // another run has already handled this group
			return true, nil
		}

		_, more := operation.Take(op, 1)
		step := orderedSSHStep(t.View.Keyring, op, group)
		return more, s.stepSSH(t, key, step, op.By, run.Detail(map[string]string{}))
	})
}

// orderedSSHStep returns the step that op requires for a group. It keeps a CA that was created after op was
// requested, because rotating again would lock users out of the servers that have just received the new CA.
func orderedSSHStep(s *keyring.Snapshot, op *iapmeshv1.Operation, group string) sshStep {
	inForce := replaceableCAs(s, group)
	isOld := func(k *keyring.SigningKey) bool { return slices.Contains(op.Replaces, k.KID) }
	switch {
	case len(inForce) > 0 && !slices.ContainsFunc(inForce, isOld):
		return sshKeep
	case op.Force:
		return sshReplace
	}
	return sshAnnounce
}
