package nodelog_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const (
	elected  = `msg="leader elected"`
	acquired = `msg="leadership acquired"`
	noQuorum = `level=WARN msg="no leader: quorum is lost, or this node is cut off"`
	restored = `level=INFO msg="quorum restored"`
	action   = `level=INFO msg="control plane action"`
)

func TestNormalOperationIsLoggedWithoutWarnings(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	log := &meshLog{T: t}
	defer log.wantNoWarnings()

	t.Log("phase: start the mesh")
	mesh := nodetest.StartPatient(log, "eu", "us", "ap")
	for _, r := range mesh.Regions() {
		log.await(0, `msg="node started"`, "node="+r.Config().Name, "version="+node.Version())
	}
	log.awaitLeader(0, mesh)
	moveUpstreamsToUS(mesh)
	log.await(0, `msg="adding a control node as a non-voter"`, "name=us-1")

	t.Log("phase: join nodes")
	key := mesh.IssueKey("edge-key", nil)
	mesh.AddNodeWithKey(key.File, "edge", "proxy")
	addAggregator(mesh, "store")
	mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: mesh.IssuePrivateKey("plant", "echo"), DialOut: true})
	log.await(0, action, "action=join", "name=edge-1", "roles=proxy")
	log.await(0, action, "action=join", "name=store-1", "roles=aggregator")

	t.Log("phase: rolling restart")
	before := len(log.all())
	for _, r := range mesh.Regions() {
		r.RestartWithProbes() // real proxies probe the proxies of other regions
		r.AwaitReport()
		log.await(before, `msg="shutting down gracefully; send the signal again to exit immediately"`,
			"node="+r.Config().Name)
	}
	log.await(before, `msg="leadership ended"`)
	log.awaitLeader(before, mesh)

	t.Log("phase: rotate keys")
	mesh.RotateKey(key.ID)
	log.await(0, action, "action=key.rotate", "name=edge-key")
	mesh.RotateSigningKeys()
	log.await(0, action, "action=signing-key", "name=session/edge-1")
	mesh.RotateGroup(keyring.GroupProxies)
	log.await(0, action, "action=group.rotate", "name="+keyring.GroupProxies)
	mesh.RotateGossipKey()
	log.await(0, action, "action=gossip.remove")
	serial := mesh.RotateAuthority()
	log.await(0, action, "action=ca.activate", "serial="+serial)
	mesh.Eventually("every node has renewed its certificate", func() bool {
		return !slices.ContainsFunc(mesh.Regions(), func(r *nodetest.Region) bool {
			return !log.has(0, `msg="certificate renewed"`, "node="+r.Config().Name)
		})
	})
}

func TestRevocationLogLinesNameTheUserNodeOrKey(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	log := &meshLog{T: t}
	mesh := nodetest.Start(log, "eu")
	key := mesh.IssueKey("edge-key", nil)
	mesh.AddNodeWithKey(key.File, "edge", "proxy")
	plantKey := mesh.IssueKey("plant-key", nil)
	mesh.AddNodeWithKey(plantKey.File, "plant", "proxy")

	ana := mesh.In("eu").SignIn("ana@example.com")
	mesh.Eventually("the revocation's log line names the user", func() bool { // the leader learns of a sign-in a little later
		mesh.Revoke(ana)
		return log.has(0, action, "action=revoke.user", "name=ana@example.com")
	})

	mesh.RevokeNode(mesh.In("edge").NodeID())
	mesh.RevokeKey(key.ID, iapmeshv1.Cascade_CASCADE_KILL)
	log.await(0, action, "action=revoke.node", "name=edge-1")
	log.await(0, action, "action=key.revoke", "name=edge-key")

	mesh.RevokeKey(plantKey.ID, iapmeshv1.Cascade_CASCADE_QUARANTINE)
	log.await(0, action, "action=key.revoke", "name=plant-key", "nodes=plant-1")
	log.await(0, `level=WARN msg="this node is quarantined"`, "node=plant-1")
	mesh.In("plant").Release()
	log.await(0, `level=INFO msg="this node is trusted again"`, "node=plant-1")

	mesh.In("plant").Stop()
	mesh.In("edge").Stop()
	mesh.In("eu").Stop()
	log.await(0, `level=INFO msg="stopping without a leader; the end of the audit log is reported after the next start"`)
}

// This test takes more than retrylog.Grace, but is idle for most of that time.
func TestPersistentFailuresAreLoggedAsWarnings(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	log := &meshLog{T: t}
	mesh := nodetest.Start(log, "eu", "us", "ap")
	mesh.AddNode("edge", "proxy")
	addAggregator(mesh, "store")
	mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: mesh.IssuePrivateKey("plant", "echo"), DialOut: true})

	moveUpstreamsToUS(mesh)
	mesh.In("ap").Stop()
	before := len(log.all())
	mesh.In("ap").RestartWithProbes()
	mesh.In("ap").AwaitReport()
	log.await(before, elected, "node=ap-1") // a node can be ready before it starts Raft, for which it needs its peers

	before = len(log.all())
	mesh.In("eu").Stop()
	mesh.In("us").Stop()
	mesh.Cut("edge")

	log.await(before, noQuorum, "node=ap-1")
	log.await(before, "level=WARN msg=raft", "node=ap-1")
	log.await(before, `level=WARN msg="state replication from a control node stopped"`, "node=edge-1")
	log.await(before, `level=WARN msg="connection to the aggregator lost; trying again"`, "node=edge-1")
	log.await(before, `level=WARN msg="cannot replicate audit records from another aggregator; retrying"`,
		"node=store-1")
	log.await(before, `level=WARN msg="cannot connect to a node; retrying"`, "node=plant-1")
	for _, level := range []string{"level=INFO", "level=WARN"} {
		log.await(before, level, `msg="an upstream failed; other upstreams get its requests until it recovers"`,
			"node=ap-1", "upstream=node://us-1")
	}

	before = len(log.all())
	mesh.In("us").Start()
	log.await(before, restored, "node=ap-1")
	log.await(before, elected, "node=ap-1")
	log.await(before, `level=DEBUG msg="cannot check an aggregator's audit log for lost revocations; retrying"`,
		"name=eu-1")
}

// moveUpstreamsToUS makes the other regions reach the application through the proxy in the region us.
func moveUpstreamsToUS(mesh *nodetest.Mesh) {
	mesh.Apply(strings.ReplaceAll(mesh.Configuration(), "upstreams: [{", "upstreams: [{region: us, "))
}

func addAggregator(mesh *nodetest.Mesh, name string) {
	key := mesh.IssueKey(name, func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	mesh.AddNodeWithKey(key.File, name, "aggregator")
}

// awaitLeader waits until the current leader has logged its term, and each running control node has logged
// the leader's name.
func (l *meshLog) awaitLeader(from int, mesh *nodetest.Mesh) {
	l.Helper()
	mesh.Eventually("all running control nodes have logged the current leader", func() bool {
		leader := mesh.Leader().Config().Name
		return l.has(from, acquired, "node="+leader) &&
			!slices.ContainsFunc(mesh.Regions(), func(r *nodetest.Region) bool {
				c := r.Config()
				return r.Running() && c.HasRole(keyring.RoleControl) && !l.has(from, elected, "node="+c.Name, "leader="+leader)
			})
	})
}
