package node

import (
	"context"
	"crypto/ed25519"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxListed       = 200              // entries of each list in the answer to a dry run
	maxAgeForDryRun = 30 * time.Second // of the view. Idle nodes hear of the leader much more often
)

// DryRunRequest is for [enroll.Request.Check]. It takes the way to the mesh that a node with this
// configuration takes, and shows the same token.
func (c *Config) DryRunRequest(key keyring.ProvisioningSecret) (*enroll.Request, error) {
	via, err := c.viaEntrance(Env{})
	if err != nil {
		return nil, err
	}
	r := &enroll.Request{Addresses: c.joinAddresses(), Secret: key,
		Pinned: func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, Via: via} }}
	if !c.Join.Token.isZero() {
		r.Token = c.Join.Token.read
	}
	return r, nil
}

func (a *assembly) joinChecks() enroll.Checks {
	return enroll.Checks{PublicKey: a.presentKey, Decide: a.checkJoin, NetDial: a.env.NetDial,
		LookupHost: a.env.LookupHost}
}

// presentKey is a provisioning key's public half, by a view that is up to date; nil if there is none.
func (a *assembly) presentKey(ctx context.Context, id string) (ed25519.PublicKey, error) {
	age, known := a.freshness.Age()
	current := known && age <= min(maxAgeForDryRun, a.env.Now().Sub(a.started))
	if a.leads() {
		current = a.control.CatchUp(ctx) == nil
	}
	v := a.source.Load()
	if !current || v == nil {
		return nil, fault.New(fault.Unavailable, "this control node has just started, or cannot reach a leader")
	}
	if key := v.Keyring.Keys[id]; key != nil {
		return key.PublicKey, nil
	}
	return nil, nil
}

// checkJoin decides the dry run of a join, and adds what the new node's node.yaml depends on.
func (a *assembly) checkJoin(
	ctx context.Context, body *iapmeshv1.CheckJoinBody, source netip.Addr,
) (*iapmeshv1.CheckJoinResponse, error) {
	resp, err := a.control.Provision.CheckJoin(ctx, body, source)
	if err != nil {
		return nil, err
	}
	resp.NodeName = a.config.Name
	for _, n := range resp.ControlNodes {
		if n.NodeId == a.id.NodeID { // its record follows a restart only after a moment
			n.Address = a.addresses.Mesh
		}
	}
	v := a.source.Load()
	if v.Config.Settings != nil {
		resp.Entrance = v.Config.Settings.Entrance
	}
	if resp.Private {
		return resp, nil
	}
	regions, hosts := v.Keyring.Regions(), hostsWithoutACME(v.Config, a.config.Control.DNSChallenge.On())
	resp.MeshRegions = regions[:min(len(regions), maxListed)]
	resp.HostsWithoutAcme = hosts[:min(len(hosts), maxListed)]
	resp.Acme = v.Config.Settings != nil && v.Config.Settings.ACME != nil
	resp.Etcd = a.etcd != nil
	return resp, nil
}

// hostsWithoutACME are the hosts of users for which the mesh obtains no certificate, sorted.
func hostsWithoutACME(c *resource.Configuration, wildcards bool) []string {
	hosts, obtained := map[string]bool{}, map[string]bool{}
	for _, r := range c.Routes {
		for _, h := range r.Hosts {
			hosts[h] = true
		}
	}
	if s := c.Settings; s != nil {
		for _, h := range append([]string{s.SignInHost}, s.SignInReturnHosts...) {
			hosts[h] = true
		}
	}
	if c.Settings != nil && c.Settings.ACME != nil {
		for _, h := range c.ACMEHosts(wildcards) {
			obtained[h] = true
		}
	}
	maps.DeleteFunc(hosts, func(h string, _ bool) bool {
		_, domain, _ := strings.Cut(h, ".")
		return obtained[h] || obtained["*."+domain]
	})
	return slices.Sorted(maps.Keys(hosts))
}
