package nodetest

import (
	"io"
	"net/http"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RotateIntoFile restarts the node with a configuration that makes it rotate a key and write the new key to a
// file.
func (r *Region) RotateIntoFile(key, file string) {
	r.Stop()
	r.config.Rotate = append(r.config.Rotate, node.Rotate{Key: key, SecretStore: secretstore.Config{File: file}})
	r.Start()
	r.AwaitReady()
}

// IssueScheduled issues a key for any number of proxies, with the given TTL and a rotation schedule run by
// the rotator node.
func (m *Mesh) IssueScheduled(
	name string, public []byte, ttl time.Duration, rotator *Region,
) *iapmeshv1.ProvisioningKey {
	m.t.Helper()
	return m.Issue(name, public, func(r *iapmeshv1.IssueKeyRequest) {
		r.Ttl, r.RotateEvery, r.RotateGrace, r.Rotator = durationpb.New(ttl), durationpb.New(time.Hour),
			durationpb.New(time.Minute), rotator.config.Name
	})
}

// Keys returns the provisioning keys with the given name, newest first. If name is empty, it returns all
// keys.
func (m *Mesh) Keys(name string) []*iapmeshv1.ProvisioningKey {
	m.t.Helper()
	keys := call(m, "list keys", iapmeshv1.KeyServiceClient.ListKeys,
		&iapmeshv1.ListKeysRequest{}).GetKeys()
	return slices.DeleteFunc(keys, func(k *iapmeshv1.ProvisioningKey) bool {
		return name != "" &&
			k.Name != name
	})
}

// StartNodeByKey is like AddNodeWithKey, but does not wait for the node to join.
func (m *Mesh) StartNodeByKey(keyFile, name string, roles ...string) *Region {
	return m.startNode(m.regions[m.order[0]], keyFile, name, roles)
}

// Metrics returns the node's /metrics output, retrying until the node responds.
func (r *Region) Metrics() string {
	r.mesh.t.Helper()
	var data []byte
	r.mesh.Eventually(r.Name+" tells its metrics", func() bool {
		resp, err := http.Get("http://" + r.config.Listen.Ops + "/metrics")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		data, err = io.ReadAll(resp.Body)
		return err == nil && resp.StatusCode == http.StatusOK
	})
	return string(data)
}
