package main

import (
	"os/exec"
	"path/filepath"
)

const etcdClients, etcdPeers = "http://127.0.0.1:27379", "http://127.0.0.1:27380"

// startEtcd runs the etcd in PATH, with its data below dir.
func (m *mesh) startEtcd(dir string) {
	m.running["etcd"] = exec.Command("etcd", "--data-dir", filepath.Join(dir, "etcd"),
		"--listen-client-urls", etcdClients, "--advertise-client-urls", etcdClients,
		"--listen-peer-urls", etcdPeers, "--initial-advertise-peer-urls", etcdPeers,
		"--initial-cluster", "default="+etcdPeers)
	check(m.running["etcd"].Start())

	until("etcd is ready", func() bool { return etcdctl("endpoint", "health").Run() == nil })
}

// dumpEtcd saves all keys with their revisions. Unlike etcd's own files, the dump is small, and does not
// depend on the version of etcd.
func (m *mesh) dumpEtcd() {
	m.write("etcd.json", string(must(etcdctl("get", "", "--prefix", "--write-out", "json").Output())))
}

func etcdctl(args ...string) *exec.Cmd {
	return exec.Command("etcdctl", append([]string{"--endpoints", etcdClients}, args...)...)
}
