package e2e_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// scenario injects a fault for a while and then removes it. Afterwards, the cluster must become healthy
// without further help.
type scenario struct {
	name string
	tags tags
	does func(*traffic, time.Duration)
}

// tags select the test runs that include a scenario.
type tags int

const (
	short   tags = 1 << iota // run by `make e2e`; the other scenarios take minutes
	lasting                  // run by every full `make chaos`, for long enough that the mesh must warn about the fault
)

const day = 24 * time.Hour

// scenarios are the faults for a mesh with three control nodes. Each function receives the duration of its
// fault.
var scenarios = []scenario{
	{"the leader is killed", 0,
		func(tr *traffic, lasts time.Duration) { tr.restarts(lasts, tr.cluster.leads()) }},
	{"a follower is killed", 0,
		func(tr *traffic, lasts time.Duration) { tr.restarts(lasts, tr.cluster.followers()[0]) }},
	{"all are killed at once", short, func(tr *traffic,
		_ time.Duration) {
		tr.restarts(0, tr.cluster.servers...)
	}},
	{"an aggregator is killed", 0, func(tr *traffic,
		lasts time.Duration) {
		tr.restarts(lasts, tr.cluster.named("log-us"))
	}},
	{"the leader is paused", 0,
		func(tr *traffic, lasts time.Duration) { tr.pauses(lasts, tr.cluster.leads()) }},
	{"a proxy is paused", 0,
		func(tr *traffic, lasts time.Duration) { tr.pauses(lasts, tr.cluster.named("px-us")) }},
	{"the leader is isolated", 0, func(tr *traffic,
		lasts time.Duration) {
		tr.breaks(lasts, hosts.Cut(tr.cluster.leads().name, "*"))
	}},
	{"the leader hears nobody", 0, func(tr *traffic, lasts time.Duration) {
		tr.breaks(lasts, []hosts.Rule{{From: "*", To: tr.cluster.leads().name, Loss: 1}})
	}},
	{"nobody hears the leader", 0, func(tr *traffic, lasts time.Duration) {
		tr.breaks(lasts, []hosts.Rule{{From: tr.cluster.leads().name, To: "*", Loss: 1}})
	}},
	{"a region is cut off", short, func(tr *traffic, lasts time.Duration) {
		tr.breaks(lasts, hosts.Cut("ap", "eu"), hosts.Cut("ap", "us"))
	}},
	{"a region that is cut off refuses a user", short, (*traffic).blocksUserWithoutLeader},
	{"no region reaches the applications of others", short, (*traffic).crossesRegions},
	{"packets are lost", 0,
		func(tr *traffic, lasts time.Duration) { tr.breaks(lasts, hosts.Lose("*", "*", 0.1)) }},
	{"a proxy is put back to an old copy", 0,
		func(tr *traffic, lasts time.Duration) { tr.restoresOldDataDir(lasts, tr.cluster.named("px-us")) }},
	{"a follower is put back to an old copy", 0,
		func(tr *traffic, lasts time.Duration) { tr.restoresOldDataDir(lasts, tr.cluster.followers()[0]) }},
	{"the leader is put back to an old copy", 0,
		func(tr *traffic, lasts time.Duration) { tr.restoresOldDataDir(lasts, tr.cluster.leads()) }},
	{"a control node forgets while another is away", short, (*traffic).restoresFollowerWhileLeaderIsDown},
	{"a control node moves", 0, func(tr *traffic, _ time.Duration) { tr.changesAddresses(tr.cluster.followers()[0]) }},
	{"all nodes move", short, func(tr *traffic, _ time.Duration) { tr.changesAddresses(tr.cluster.servers...) }},
	{"a proxy's data directory is used twice", short,
		func(tr *traffic, lasts time.Duration) { tr.runsClone(lasts, tr.cluster.named("px-us")) }},
	{"a control node's data directory is used twice", 0,
		func(tr *traffic, lasts time.Duration) { tr.runsClone(lasts, tr.cluster.followers()[0]) }},
	{"a proxy's disk is full", 0, func(tr *traffic,
		lasts time.Duration) {
		tr.fillsDisk(lasts, tr.cluster.named("px-us"))
	}},
	{"an aggregator's disk is full", 0,
		func(tr *traffic, lasts time.Duration) { tr.fillsDisk(lasts, tr.cluster.named("log-us")) }},
	{"a proxy's clock is ten minutes ahead", 0,
		func(tr *traffic, lasts time.Duration) {
			tr.skewsClock(lasts, 10*time.Minute, tr.cluster.named("px-us"))
		}},
	{"a follower's clock is three hours behind", 0,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, -3*time.Hour, tr.cluster.followers()[0]) }},
	{"the leader's clock is three hours ahead", 0,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, 3*time.Hour, tr.cluster.leads()) }},
	{"the leader's disk is full", 0, func(tr *traffic,
		lasts time.Duration) {
		tr.fillsDisk(lasts, tr.cluster.leads())
	}},
	{"the leader's disk hangs", lasting,
		func(tr *traffic, lasts time.Duration) { tr.hangs(lasts, tr.cluster.leads(), "") }},
	{"the leader's spool hangs", lasting,
		func(tr *traffic, lasts time.Duration) { tr.hangs(lasts, tr.cluster.leads(), "spool") }},
	{"a follower's disk hangs", lasting,
		func(tr *traffic, lasts time.Duration) { tr.hangs(lasts, tr.cluster.followers()[0], "") }},
	{"an aggregator's disk hangs", lasting,
		func(tr *traffic, lasts time.Duration) { tr.hangs(lasts, tr.cluster.named("log-us"), "") }},
	{"the leader stops while its disk hangs", lasting,
		func(tr *traffic, _ time.Duration) { tr.stopsWhileHanging(tr.cluster.leads()) }},
	{"the leader's clock steps 45 days ahead", lasting,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, 45*day, tr.cluster.leads()) }},
	{"the leader vanishes", lasting,
		func(tr *traffic, lasts time.Duration) { tr.vanishes(lasts, tr.cluster.leads().name) }},
	{"a region vanishes", lasting,
		func(tr *traffic, lasts time.Duration) { tr.vanishes(lasts, "us") }},
	{"all aggregators vanish", lasting,
		func(tr *traffic, lasts time.Duration) { tr.vanishes(lasts, "log-eu", "log-us") }},
}

// scenariosWithOne are the faults for a mesh with a single control node.
var scenariosWithOne = []scenario{
	{"the only control node's disk hangs", short | lasting,
		func(tr *traffic, lasts time.Duration) { tr.hangs(lasts, tr.cluster.leads(), "") }},
	{"the only control node's disk is slow", lasting,
		func(tr *traffic, lasts time.Duration) { tr.slowsDisk(lasts, tr.cluster.leads()) }},
	{"a proxy's disk hangs", lasting,
		func(tr *traffic, lasts time.Duration) { tr.hangs(lasts, tr.cluster.named("px-us"), "") }},
	{"the only control node's clock steps a day ahead", lasting,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, day, tr.cluster.leads()) }},
	{"the only control node's clock steps 45 days ahead", lasting,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, 45*day, tr.cluster.leads()) }},
	{"the only control node's clock steps 400 days ahead", lasting,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, 400*day, tr.cluster.leads()) }},
	{"the only control node's clock steps a day back", lasting,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, -day, tr.cluster.leads()) }},
	{"a proxy's clock steps a day ahead", lasting,
		func(tr *traffic, lasts time.Duration) { tr.skewsClock(lasts, day, tr.cluster.named("px-us")) }},
	{"the only control node vanishes", short | lasting,
		func(tr *traffic, lasts time.Duration) { tr.vanishes(lasts, "ctl-eu") }},
	{"a region's only proxy vanishes", lasting,
		func(tr *traffic, lasts time.Duration) { tr.vanishes(lasts, "px-us") }},
	{"between regions, a firewall forgets connections and drops their packets", 0,
		func(tr *traffic, _ time.Duration) { tr.losesFirewallState("drop") }},
	{"between regions, a firewall forgets connections and resets them", 0,
		func(tr *traffic, _ time.Duration) { tr.losesFirewallState("reject with tcp reset") }},
	{"between regions, the link is down for seven seconds", 0, (*traffic).waitsThroughOutage},
	{"an application vanishes", lasting,
		func(tr *traffic, lasts time.Duration) { tr.vanishes(lasts, "app-us") }},
	{"the only control node is killed", 0,
		func(tr *traffic, lasts time.Duration) { tr.restarts(lasts, tr.cluster.leads()) }},
	{"the only control node is paused", 0,
		func(tr *traffic, lasts time.Duration) { tr.pauses(lasts, tr.cluster.leads()) }},
	{"the only control node's disk is full", 0,
		func(tr *traffic, lasts time.Duration) { tr.fillsDisk(lasts, tr.cluster.leads()) }},
	{"packets to the only control node are lost", 0,
		func(tr *traffic, lasts time.Duration) { tr.breaks(lasts, hosts.Lose("ctl-eu", "*", 0.1)) }},
}

// followers returns the control nodes that are not the leader.
func (w *wideCluster) followers() []*server {
	leader := w.leads()
	var out []*server
	for _, s := range w.controls() {
		if s != leader {
			out = append(out, s)
		}
	}
	return out
}

// lasts keeps a fault in place for d. It waits for no condition: the traffic that runs in the meantime is
// the test.
func lasts(d time.Duration) { <-time.After(d) }

// restarts kills nodes and starts them again.
func (tr *traffic) restarts(down time.Duration, nodes ...*server) {
	for _, s := range nodes {
		_ = s.cmd.Process.Kill() // kill all nodes before waiting for any
	}
	for _, s := range nodes {
		s.kill()
	}
	lasts(down)
	for _, s := range nodes {
		s.starts()
	}
}

func (tr *traffic) pauses(long time.Duration, s *server) {
	_ = s.cmd.Process.Signal(syscall.SIGSTOP)
	lasts(long)
	_ = s.cmd.Process.Signal(syscall.SIGCONT)
}

func (tr *traffic) breaks(long time.Duration, rules ...[]hosts.Rule) {
	tr.cluster.network.Break(rules...)
	lasts(long)
	tr.cluster.network.Break()
}

// vanishes removes hosts or regions as a power cut would: their nodes are killed, and their packets are
// dropped without a reset.
func (tr *traffic) vanishes(long time.Duration, places ...string) {
	w := tr.cluster
	var rules [][]hosts.Rule
	for _, place := range places {
		rules = append(rules, hosts.Cut(place, "*"))
	}
	w.network.Break(rules...)
	defer w.network.Break()
	tr.restarts(long, slices.DeleteFunc(slices.Clone(w.servers), func(s *server) bool {
		return !slices.Contains(places, s.name) && !slices.Contains(places, s.region)
	})...)
}

// blocksUserWithoutLeader blocks a user through a proxy in a region that cannot reach a leader. The block
// must take effect in that region at once, and everywhere once the region reconnects.
func (tr *traffic) blocksUserWithoutLeader(time.Duration) {
	w := tr.cluster
	w.T.Helper()
	proxy, control := w.named("px-us"), w.named("ctl-us")
	u, other := tr.signsIn(proxy), tr.signsIn(proxy)

	w.network.Break(hosts.Cut("us", "eu"), hosts.Cut("us", "ap"))
	there := w.CommandLine
	there.Start = w.network.Host("spare").Start
	if _, err := there.Try("revoke", "user", "dev/"+u.name, "--block", "--address",
		proxy.host.Address().String()+":7443"); err == nil || !strings.Contains(err.Error(), "exit status 4") {
		w.T.Errorf("revoke user --block without a leader: got error %v, want exit status 4", err)
	}

	for _, s := range []*server{proxy, control} {
		refused, served := w.client("spare", s, u.to[s].Jar), w.client("spare", s, other.to[s].Jar)
		harness.Eventually(w.T, harness.DoneWithin, s.name+" refuses the user", func() error {
			status, err := tr.opens(w.T.Context(), refused, "/always")
			if err == nil && status == http.StatusOK {
				err = errors.New("it serves")
			}
			return err
		})
		if status, err := tr.opens(w.T.Context(), served, "/always"); err != nil || status != http.StatusOK {
			w.T.Errorf("%s: request by a user who is not blocked: status = %d, error %v; want 200", s.name, status, err)
		}
	}

	w.network.Break()
	harness.Eventually(w.T, harness.DoneWithin, "the block is committed", func() error {
		list, err := w.Try("get", "revocations", "-o", "json")
		if err == nil && !strings.Contains(list, u.name) {
			err = errors.New("it is not in the list")
		}
		return err
	})
	harness.Eventually(w.T, harness.DoneWithin, "the block is in force everywhere", func() error { return tr.blocks(u) })
}

// crossesRegions has users of all regions open an application that only the nodes of one region can reach.
func (tr *traffic) crossesRegions(time.Duration) {
	w := tr.cluster
	w.T.Helper()
	w.network.Break(hosts.Cut("eu", "app-us"), hosts.Cut("ap", "app-us"))
	defer w.network.Break()
	u := tr.signsIn(w.named("ctl-ap"))
	for s, c := range u.to {
		harness.Eventually(w.T, harness.DoneWithin, s.name+" serves an application of another region", func() error {
			status, err := tr.opens(w.T.Context(), c, "/far")
			if err == nil && status != http.StatusOK {
				err = fmt.Errorf("status %d", status)
			}
			return err
		})
	}
}

// copyDataDir stops a node, copies its data directory as a disk snapshot would, and restarts the node. It
// returns the path of the copy.
func (s *server) copyDataDir() string {
	s.cluster.T.Helper()
	s.stop()
	to := filepath.Join(s.cluster.T.TempDir(), s.name)
	s.cluster.runFileCommand("cp", "-a", s.data, to)
	s.starts()
	s.isReady()
	return to
}

// putBack replaces the data directory of a node that is not running.
func (s *server) putBack(copied string) {
	s.cluster.T.Helper()
	s.cluster.runFileCommand("rm", "-rf", s.data)
	s.cluster.runFileCommand("mv", copied, s.data)
}

func (w *wideCluster) runFileCommand(name string, args ...string) {
	w.T.Helper()
	if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		w.T.Fatalf("%s %v: %v: %s", name, args, err, out)
	}
}

func (tr *traffic) restoresOldDataDir(after time.Duration, s *server) {
	old := s.copyDataDir()
	lasts(after)
	s.stop() // A clean stop delivers the node's audit records. Records that no aggregator has would be lost with the disk.
	s.putBack(old)
	s.starts()
}

// restoresFollowerWhileLeaderIsDown restores a follower from an old copy while the leader, the only other
// node with the latest commit, is down. The third control node missed that commit, so the two running nodes
// form a majority that has never seen it.
func (tr *traffic) restoresFollowerWhileLeaderIsDown(time.Duration) {
	w := tr.cluster
	w.T.Helper()
	leader, others := w.leads(), w.followers()
	restored, away := others[0], others[1]
	old := restored.copyDataDir()

	// The peers detect the old copy by the log position that the node reports after its restart. The report
	// and the leader's commit take up to a second each; see docs/decisions/0030.
	lasts(3 * time.Second)
	away.stop()
	u := tr.signsIn(leader)
	harness.Eventually(w.T, harness.DoneWithin, u.name+" is blocked on every node that lives",
		func() error { return tr.blocksWhereAlive(u) })

	leader.kill()
	restored.stop() // stop cleanly to deliver the audit records, as in restoresOldDataDir
	restored.putBack(old)
	restored.starts()
	away.starts()

	for range 5 {
		lasts(time.Second)
		tr.refusesBlocked()
	}
	leader.starts()
}

// changesAddresses stops nodes and gives them new IP addresses, as a new DHCP lease or another machine
// would. It updates the files that name an old address, as docs/runbooks/changed-address.md describes.
func (tr *traffic) changesAddresses(nodes ...*server) {
	w := tr.cluster
	for _, s := range nodes {
		s.stop()
	}

	var corrected []string
	for _, s := range nodes {
		old := s.host.Address()
		a := old.As4()
		a[2]++
		if err := s.host.Move(netip.AddrFrom4(a)); err != nil {
			w.T.Fatal(err)
		}
		corrected = append(corrected, old.String()+":", netip.AddrFrom4(a).String()+":")
	}

	files := []string{w.Profile}
	for _, s := range w.servers {
		files = append(files, filepath.Join(w.Dir, s.name+".yaml"))
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err == nil {
			err = os.WriteFile(file, []byte(strings.NewReplacer(corrected...).Replace(string(text))), 0o600)
		}
		if err != nil {
			w.T.Fatal(err)
		}
	}

	for _, s := range nodes {
		s.starts()
	}
}

// runsClone runs a second machine with a copy of a node's data directory.
func (tr *traffic) runsClone(long time.Duration, s *server) {
	w := tr.cluster
	w.T.Helper()
	second := &server{name: s.name, region: s.region, roles: s.roles, cluster: w, host: w.network.Host("spare"),
		out: &harness.Output{}, data: filepath.Join(w.T.TempDir(), "copy")}

	_ = s.cmd.Process.Signal(syscall.SIGSTOP) // pause the node so that the copy is consistent, like a snapshot
	w.runFileCommand("cp", "-a", s.data, second.data)
	_ = s.cmd.Process.Signal(syscall.SIGCONT)
	second.launch("--data-dir", second.data)
	defer func() {
		second.kill()
		harness.Healthy(w.T, second.out.String())
	}()

	lasts(long)
	harness.Eventually(w.T, harness.DoneWithin, "the node or its clone reports that it is not ready", func() error {
		if first, other := s.readyz(), second.readyz(); first == nil && other == nil {
			return fmt.Errorf("both are ready")
		}
		return nil
	})
}

// fillsDisk moves a node's data directory to a small tmpfs and fills that file system.
func (tr *traffic) fillsDisk(long time.Duration, s *server) {
	w := tr.cluster
	w.T.Helper()
	s.stop()
	kept := s.data + ".kept"
	w.runFileCommand("mv", s.data, kept)
	w.runFileCommand("mkdir", "-m", "0700", s.data)
	w.runFileCommand("mount", "-t", "tmpfs", "-o", "size=96m,mode=0700", "iapmesh-e2e", s.data)
	mounted := true
	defer func() {
		if mounted { // still mounted only if the test has failed
			s.kill()
			w.runFileCommand("umount", s.data)
		}
	}()
	w.runFileCommand("cp", "-a", kept+"/.", s.data)
	s.starts()
	s.isReady()

	filler := filepath.Join(s.data, "filler")
	_ = exec.Command("dd", "if=/dev/zero", "of="+filler, "bs=4k").Run() // ends when the disk is full
	lasts(long)
	if err := os.Remove(filler); err != nil {
		w.T.Errorf("remove the filler file: %v", err)
	}

	select { // A node may exit when it can no longer write. Restart it, as a supervisor would.
	case <-s.ended:
		s.starts()
	default:
	}
	s.isReady()

	s.stop()
	w.runFileCommand("rm", "-rf", kept)
	w.runFileCommand("cp", "-a", s.data, kept)
	w.runFileCommand("umount", s.data)
	mounted = false
	w.runFileCommand("rmdir", s.data)
	w.runFileCommand("mv", kept, s.data)
	s.starts()
}
