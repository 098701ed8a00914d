package controller

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/mesh"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// maxRounds limits how many times one sync replans before it checks for newer changes.
	maxRounds = 10

	// refusalLifetime is how long to wait before retrying a refused change if the configuration stays the same.
	// Retrying is necessary because a refusal can have other causes, such as a node that needs an upgrade.
	refusalLifetime = 5 * time.Minute
)

// reconciler commits the planned changes, and remembers which of them the mesh has refused.
type reconciler struct {
	Config
	applies   prometheus.Counter
	committed func(*translate.Change, []*iapmeshv1.Finding)

	refused      map[translate.ChangeID]error
	refusedUntil time.Time
	// others is a digest of the resources that the controller does not manage. When they change, a refused
	// change may become acceptable.
	others [32]byte
	routes int // the number of routes in the last round
}

// reconcile plans and commits until nothing is left to do, and returns the last plan.
func (r *reconciler) reconcile(ctx context.Context, cluster translate.Cluster) ([]translate.Result, error) {
	for round := range maxRounds {
		state, err := r.Mesh.Read(ctx)
		if err != nil {
			return nil, err
		}
		r.expireRefusals(state.Config, round == 0)

		results := translate.Plan(translate.Input{Cluster: cluster, Region: r.Region,
			ClusterDomain: r.ClusterDomain, Config: state.Config, Zones: state.Zones, Refused: r.refused,
			OtherWriters: state.OtherWriters})
		var changes []*translate.Change
		for _, result := range results {
			if result.Change != nil {
				changes = append(changes, result.Change)
			}
		}
		if len(changes) == 0 {
			return results, nil
		}

		err = r.bisect(r.withinZones(state, changes),
			func(batch []*translate.Change) error { return r.commit(ctx, state, batch) })
		if err != nil && fault.CodeOf(err) != diag.ErrorResourceChanged {
			return nil, err
		}
	}
	return nil, errInProgress
}

// expireRefusals clears the recorded refusals if their causes may be gone. Changes by other writers are
// considered only at the start of a sync, so that a busy mesh cannot prevent a refused Ingress from failing
// closed.
func (r *reconciler) expireRefusals(config *resource.Configuration, newSync bool) {
	expired := len(config.Routes) < r.routes // deleting routes may have freed up quota
	r.routes = len(config.Routes)

	if newSync {
		others := translate.OthersDigest(config, r.Region)
		expired = expired || others != r.others || time.Now().After(r.refusedUntil)
		r.others = others
	}
	if expired {
		r.refused, r.refusedUntil = map[translate.ChangeID]error{}, time.Now().Add(refusalLifetime)
	}
}

// bisect tries all changes together. If they are refused, it recursively tries each half until it has found
// and recorded the offending changes. It stops at any error other than a refusal.
func (r *reconciler) bisect(changes []*translate.Change, try func([]*translate.Change) error) error {
	if len(changes) == 0 {
		return nil
	}

	err := try(changes)
	refusal, ok := errors.AsType[*mesh.RefusedError](err)
	if !ok {
		return err
	}
	if len(changes) == 1 {
		r.refused[changes[0].ID] = refusal.Reason
		return nil
	}

	half := len(changes) / 2
	if err := r.bisect(changes[:half], try); err != nil {
		return err
	}
	return r.bisect(changes[half:], try)
}

// withinZones returns the changes that the zones' quotas and other routes permit. The leader checks this too,
// but with a full zone, relying on the leader would take two calls for each excess Ingress.
func (r *reconciler) withinZones(
	state mesh.State, changes []*translate.Change,
) (accepted []*translate.Change) {
	check := func(batch []*translate.Change) error {
		request := zonecheck.Request{Config: state.Config, Zones: state.Zones,
			Set: map[resource.Ref]resource.Document{}}
		for _, change := range slices.Concat(accepted, batch) {
			request.Remove = append(request.Remove, change.Delete...)
			for _, doc := range change.Set {
				request.Set[doc.Ref()] = doc
			}
		}

		if err := zonecheck.Check(request); err != nil {
			return &mesh.RefusedError{Reason: err}
		}
		accepted = append(accepted, batch...)
		return nil
	}

	_ = r.bisect(changes, check) // check returns only refusals, which bisect records
	return accepted
}

// commit applies changes atomically, unless one of their routes has changed since state was read.
func (r *reconciler) commit(ctx context.Context, state mesh.State, changes []*translate.Change) error {
	req := &iapmeshv1.ApplyRequest{Base: map[string][]byte{}}
	var keys []string
	for _, change := range changes {
		if change.Closes {
			keys = append(keys, change.Key+" (failed closed)")
		} else {
			keys = append(keys, change.Key)
		}

		for _, doc := range change.Set {
			ref := doc.Ref()
			req.Resources = append(req.Resources,
				&iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: doc.JSON, Source: change.Key})
			req.Base[ref.String()] = state.Hashes[ref.String()]
		}
		for _, ref := range change.Delete {
			req.Delete = append(req.Delete, ref.String())
			req.Base[ref.String()] = state.Hashes[ref.String()]
		}
	}
	ingresses := phrase.Some(keys, 5)
	req.Reason = phrase.Clip("Ingress "+ingresses, keyring.MaxReason-len("…"))

	findings, err := r.Mesh.Apply(ctx, req)
	if err != nil {
		return err
	}

	r.applies.Inc()
	r.Log.Info("applied routes", "ingresses", ingresses, "set", len(req.Resources), "deleted", len(req.Delete))
	for _, change := range changes {
		r.committed(change, findingsAbout(change, findings))
	}
	return nil
}

// findingsAbout returns the findings that concern the routes of one change. It omits warnings about reverting
// a manual edit, because the controller does that intentionally. Only a few findings become Events, so those
// about an open identity provider come first.
func findingsAbout(change *translate.Change, all []*iapmeshv1.Finding) []*iapmeshv1.Finding {
	var open, rest []*iapmeshv1.Finding
	for _, doc := range change.Set {
		object := diag.Route.Ref(doc.Ref().Name)
		for _, f := range all {
			switch {
			case f.Code == diag.FindingRevert, len(f.Objects) == 0, f.Objects[0] != object:
			case f.Code == diag.FindingOpenProvider:
				open = append(open, f)
			default:
				rest = append(rest, f)
			}
		}
	}
	return append(open, rest...)
}
