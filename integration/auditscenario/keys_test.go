package auditscenario_test

import (
	"net/http"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/signin/service"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func (s *scenario) newKey(name string) keyring.ProvisioningSecret {
	secret := s.mesh.NewSecret()
	s.keys[name] = append(s.keys[name], secret.ID())
	return secret
}

func (s *scenario) issueKey(req *iapmeshv1.IssueKeyRequest) keyring.ProvisioningSecret {
	secret := s.newKey(req.Name)
	req.PublicKey = secret.PublicKey()

	e := entry{kind: audit.KindAdmin, action: "key.issue", keys: []string{secret.ID()}}
	if req.Service != "" {
		e.target.subject = "service/" + req.Service
	}
	s.owner.does(e, call(iapmeshv1.KeyServiceClient.IssueKey, req))
	return secret
}

func (s *scenario) rotateKey(name string, old keyring.ProvisioningSecret) keyring.ProvisioningSecret {
	secret := s.newKey(name)
	s.owner.does(entry{kind: audit.KindRotation, action: "key.rotate", keys: []string{old.ID(), secret.ID()}},
		call(iapmeshv1.KeyServiceClient.RotateKey, &iapmeshv1.RotateKeyRequest{
			Key: old.ID(), SuccessorPublicKey: secret.PublicKey(), Grace: durationpb.New(24 * time.Hour),
		}))
	return secret
}

func (s *scenario) revokeKey(key keyring.ProvisioningSecret) {
	s.owner.does(entry{kind: audit.KindRevocation, action: "key.revoke", keys: []string{key.ID()}},
		call(iapmeshv1.KeyServiceClient.RevokeKey,
			&iapmeshv1.RevokeKeyRequest{Key: key.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KEEP}))
}

func (s *scenario) keyFile(key keyring.ProvisioningSecret) string {
	file := filepath.Join(s.t.TempDir(), "key")
	must.Do(s.t, os.WriteFile(file, []byte(key.String()), 0o600))
	return file
}

// join issues a provisioning key, and joins a proxy with it.
func (s *scenario) join(region, keyName, from string) (*site, keyring.ProvisioningSecret) {
	key := s.issueKey(&iapmeshv1.IssueKeyRequest{Name: keyName, MaxUses: proto.Uint32(0),
		Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}})

	at := &site{key: key.ID(), from: from}
	during := timed(func() {
		at.Region = s.mesh.AddNodeWith(region,
			nodetest.NodeOptions{Key: nodetest.Key{File: s.keyFile(key)}, From: from})
	})
	at.id = at.NodeID()

	s.add(entry{kind: audit.KindJoin, during: during, by: person{subject: "key/" + key.ID()}, from: from,
		keys: []string{key.ID()}, decision: audit.Allow, change: true})
	s.add(entry{kind: audit.KindRun, node: at})
	return at, key
}

// retireNode joins a third proxy, and then quarantines and revokes it.
func (s *scenario) retireNode() {
	spare, _ := s.join("ap-south", "spare", fromSpare)
	s.mesh.Eventually("the aggregator has stored the spare node's audit log",
		func() bool { return spare.Node().AuditLogEnd.GetStored() > 0 })

	spare.Stop()
	s.owner.does(entry{kind: audit.KindRevocation, action: "node.quarantine", keys: []string{spare.key}},
		call(iapmeshv1.NodeServiceClient.QuarantineNode, &iapmeshv1.QuarantineNodeRequest{Node: spare.id}))
	s.owner.does(entry{kind: audit.KindRevocation, action: "revoke.node"},
		call(iapmeshv1.RevocationServiceClient.Revoke,
			&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: spare.id}))
}

// leakProvisioningKey suspends, resumes, rotates and revokes the edge proxy's key. A machine then tries to
// join with that key.
func (s *scenario) leakProvisioningKey(leaked keyring.ProvisioningSecret) {
	ids := []string{leaked.ID()}
	s.owner.does(entry{kind: audit.KindAdmin, action: "key.suspend", keys: ids},
		call(iapmeshv1.KeyServiceClient.SuspendKey, &iapmeshv1.SuspendKeyRequest{Key: leaked.ID()}))
	s.owner.does(entry{kind: audit.KindAdmin, action: "key.resume", keys: ids},
		call(iapmeshv1.KeyServiceClient.ResumeKey, &iapmeshv1.ResumeKeyRequest{Key: leaked.ID()}))

	successor := s.rotateKey("proxies", leaked)
	s.mesh.Eventually("the edge proxy is bound to the successor key",
		func() bool { return s.edge.Node().BoundKey == successor.ID() })
	s.add(entry{kind: audit.KindRotation, action: "node.rebind", by: leader, change: true,
		keys: []string{leaked.ID(), successor.ID()}})
	s.revokeKey(leaked)

	late := s.mesh.NewNode("late", "proxy")
	late.DialFrom(fromLeak)
	late.Configure(func(c *node.Config) {
		c.Join = node.Join{Addresses: []string{s.home.API()}, Key: node.Credential{File: s.keyFile(leaked)}}
	})
	during := timed(func() {
		if late.TryStart() == nil {
			s.t.Fatal("a node joined with a revoked key, want the join refused")
		}
	})
	s.add(entry{kind: audit.KindJoin, during: during, by: person{subject: "key/" + leaked.ID()}, from: fromLeak,
		keys: ids, decision: audit.Deny})
}

// leakServiceKey has a service send requests with a key and with its successor, and then with the first key
// after its revocation. A third key then takes the same name without being a successor of either.
func (s *scenario) leakServiceKey() {
	caller := func(key keyring.ProvisioningSecret, from string) *client {
		c := s.anonymous(s.home, from)
		c.subject, c.key = "service/ci", key.ID()
		c.token = must.Get(service.SignToken(key, nodetest.EchoHost, time.Now(), time.Now().Add(time.Hour)))
		return c
	}
	issue := func() keyring.ProvisioningSecret {
		return s.issueKey(&iapmeshv1.IssueKeyRequest{Name: "ci", Service: "ci"})
	}

	leaked := issue()
	caller(leaked, fromService).gets("/api/first-key", http.StatusOK)
	caller(leaked, fromLeak).gets("/api/slow/download", http.StatusOK)

	successor := s.rotateKey("ci", leaked)
	caller(successor, fromService).gets("/api/second-key", http.StatusOK)

	s.revokeKey(leaked)
	thief := caller(leaked, fromLeak)
	r := thief.send(http.StatusUnauthorized, s.home.URL(nodetest.EchoHost, "/api/revoked"), "*/*", "")
	s.add(thief.entry(entry{kind: audit.KindDecision, request: r.id(), route: "api", path: "/api/revoked",
		decision: audit.Deny}))

	s.revokeKey(successor)
	caller(issue(), fromService).gets("/api/third-key", http.StatusOK)
}
