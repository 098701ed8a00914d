package migrate_test

import (
	"context"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// firstEtcdSample is the first release that has a sample from etcd.
const firstEtcdSample = 8

// etcdDump is the output of `etcdctl get --write-out json`.
type etcdDump struct {
	Header struct{ Revision int64 }
	KVs    []*mvccpb.KeyValue
}

// eachEtcdSample runs a test with each sample of a mesh that stored its state in etcd.
func eachEtcdSample(t *testing.T, nodes []string, test func(*testing.T, *sample)) {
	t.Helper()
	for i, file := range must.Get(filepath.Glob("testdata/etcd*.zip")) {
		t.Run(filepath.Base(file), func(t *testing.T) {
			t.Parallel()
			s := unpackArchive(t, "etcd", firstEtcdSample+i, nodes)
			s.startEtcd()
			test(t, s)
		})
	}
}

func (s *sample) etcdDump() (dump etcdDump) {
	s.t.Helper()
	check(s.t, json.Unmarshal(s.read("etcd.json"), &dump))
	return dump
}

// startEtcd runs etcd in this process, with the sample's keys.
func (s *sample) startEtcd() {
	s.t.Helper()
	server := etcdtest.Start(s.t, etcdtest.Config{Dir: s.path("etcd")})
	s.store = node.Store{Engine: "etcd", Endpoints: []string{"http://" + server.Address}}

	client := v3client.New(server.Etcd.Server)
	defer client.Close()
	check(s.t, s.etcdDump().load(s.t.Context(), client))
}

// load writes each key to an empty etcd at the key's original revision, which nodes remember and compare.
func (d etcdDump) load(ctx context.Context, client *clientv3.Client) error {
	puts := map[int64][]clientv3.Op{}
	for _, kv := range d.KVs {
		puts[kv.ModRevision] = append(puts[kv.ModRevision], clientv3.OpPut(string(kv.Key), string(kv.Value)))
	}

	// An empty etcd is at revision 1. The filler advances it through revisions whose keys were overwritten.
	for at := int64(2); at <= d.Header.Revision; at++ {
		if _, err := client.Txn(ctx).Then(append(puts[at], clientv3.OpPut("filler", ""))...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

// storedInEtcd reads the state as the named control node would.
func (s *sample) storedInEtcd(name string) (entries []store.Entry, at store.Revision) {
	s.t.Helper()
	config := must.Get(s.store.EtcdConfig(s.identity(name).NodeID, ""))
	check(s.t, etcdstore.RunAlone(s.t.Context(), config,
		func(ctx context.Context, etcd *etcdstore.Store) (err error) {
			entries, at, err = etcd.List(ctx, "")
			return err
		}))
	return entries, at
}

func TestEtcdSamplesOpenWhole(t *testing.T) {
	t.Parallel()
	eachEtcdSample(t, []string{"c2"}, func(t *testing.T, s *sample) {
		want := map[string]string{}
		for _, kv := range s.etcdDump().KVs {
			if key, isState := strings.CutPrefix(string(kv.Key), "/iapmesh/data/"); isState {
				want[key] = string(kv.Value)
			}
		}

		entries, at := s.stored("c2")
		if diff := cmp.Diff(want, values(entries, "")); diff != "" {
			t.Errorf("the state differs from the keys in etcd (-etcd +state):\n%s", diff)
		}
		s.checkMigratedState(entries, at, s.member("c2"))
	})
}

func TestNodesStartFromEtcdSamples(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	eachEtcdSample(t, []string{"c1", "c2", "c3", "p1"}, func(_ *testing.T, s *sample) {
		m := newMesh(s)
		m.startAndCheck()
		m.stop("p2", "p1", "c3", "c2", "c1")

		entries, at := s.stored("c2")
		s.checkMigratedState(entries, at, s.member("c2"))
	})
}
