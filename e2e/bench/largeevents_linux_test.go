package bench_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hollow"
)

// joinOne joins one more hollow node to the first region, while all other nodes are following the state.
func (m *largeMesh) joinOne() error {
	s, pool := m.newHollow(0, fleetKey)
	if err := pool.Call("Hollow.Join", m.joining([]hollow.Spec{s}), new(Nothing)); err != nil {
		return err
	}
	return errors.Join(m.tellAll("Hollow.Start", len(m.poolOf)), m.tellAll("Hollow.Follow", Nothing(false)))
}

// takeOne picks the most recently joined hollow node for removal, and returns its name and pool.
func (m *largeMesh) takeOne() (string, *hollowPool) {
	for i := m.made - 1; ; i-- {
		if pool := m.poolOf[hollowName(i)]; pool != nil {
			delete(m.poolOf, hollowName(i))
			return hollowName(i), pool
		}
	}
}

func (m *largeMesh) leaveOne() error {
	name, pool := m.takeOne()
	return pool.Call("Hollow.Leave", name, new(Nothing))
}

// revokeNode revokes a hollow node, so that the mesh replaces all keys that the node knew.
func (m *largeMesh) revokeNode() error {
	name, pool := m.takeOne()
	if err := pool.Call("Hollow.Forget", name, new(Nothing)); err != nil {
		return err
	}
	_, err := m.administer("revoke", "node", name, "--wait")
	return err
}

// revokeUser signs a new user in, and returns a function that revokes the user and checks that all real
// proxies refuse them.
func (m *largeMesh) revokeUser() func() error {
	user := m.proxies[0].SignsIn()
	return func() error {
		if _, err := m.administer("revoke", "user", user.Subject, "--wait"); err != nil {
			return err
		}
		var errs []error
		for _, n := range m.proxies {
			client := dev.Client(m.ClientConfig(n.Dial))
			_, err := user.Asks(client, http.MethodGet, "/", http.StatusUnauthorized)
			client.CloseIdleConnections()
			errs = append(errs, err)
		}
		return errors.Join(errs...)
	}
}

// leader waits for a leader and returns it.
func (m *largeMesh) leader() (leader *harness.MixedNode) {
	m.T.Helper()
	harness.Eventually(m.T, m.patience, "the mesh has a leader", func() error {
		id := newest(m.hollowNodes()).Leader
		if id == "" {
			status, err := m.Status()
			if err != nil {
				return err
			}
			id = status.Leader
		}
		for _, n := range m.controls {
			if m.ids[n.Name] == id {
				leader = n
				return nil
			}
		}
		return errors.New("none is named")
	})
	return leader
}

// killLeader kills the leader. It returns once all hollow nodes report to a new leader and have received
// one of its commits, and users have sent more requests. The caller must restart the killed node.
func (m *largeMesh) killLeader() (old *harness.MixedNode, err error) {
	if err := m.tellAll("Hollow.LetAsk", true); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, m.tellAll("Hollow.LetAsk", false)) }()

	old = m.leader()
	before := newest(m.hollowNodes()).Revision
	if err := old.Cmd.Process.Kill(); err != nil {
		return nil, err
	}
	old.ExitCode()

	killed := time.Now()
	sent, _ := m.visitors.count()
	err = m.awaitAll("all report to the new leader", func(s hollow.Status) bool {
		return s.Leader != m.ids[old.Name] && s.Answered.After(killed.Add(time.Second))
	})
	if err == nil {
		err = m.await("the new leader makes a change", func() error {
			_, err := m.Try("set", "secret", "after-election", "--file", m.Write("another-secret", killed.String()))
			return err
		})
	}
	if err == nil {
		err = m.awaitAll("all have that change", func(s hollow.Status) bool { return s.Revision.Term > before.Term })
	}
	if err == nil {
		err = m.await("users send requests", func() error {
			if now, _ := m.visitors.count(); now < sent+12 {
				return fmt.Errorf("%d since the leader was killed", now-sent)
			}
			return nil
		})
	}
	return old, err
}

// startMoreProxies adds four real proxies to the region of the application at /far, and sends requests
// through them.
func (m *largeMesh) startMoreProxies() (more []*harness.MixedNode) {
	m.T.Helper()
	for i := range 4 {
		n := m.configure(fmt.Sprintf("px-%s-%d", harness.FarRegion, i+2), harness.FarRegion, "proxy")
		m.startReal(n)
		more = append(more, n)
	}

	for _, n := range more {
		n.IsReady()
	}
	for range 20 {
		m.proxies[0].Answers(m.visitors.signedIn[0], "/far", http.StatusOK)
	}
	return more
}

// vanish simulates a cloud provider deleting the nodes' machines: the nodes close no connections, and all
// packets to them are dropped.
func vanish(nodes []*harness.MixedNode) error {
	var hosts []string
	var errs []error
	for _, n := range nodes {
		hosts = append(hosts, n.Host())
		errs = append(errs, n.Cmd.Process.Signal(syscall.SIGSTOP))
	}
	return errors.Join(append(errs, harness.Exec("nft", "table ip vanish { chain in { type filter hook input priority 0; "+
		"ip daddr { "+strings.Join(hosts, ", ")+" } drop; }; }"))...)
}

// badRequests sends one request per second from another region to the application at /far. It returns how
// many fail or take a second or longer.
func (m *largeMesh) badRequests(requests int) (bad int) {
	client := dev.Client(m.ClientConfig(m.proxies[0].Dial))
	defer client.CloseIdleConnections()
	for range requests {
		next, began := time.After(time.Second), time.Now()
		_, err := m.visitors.signedIn[0].Asks(client, http.MethodGet, "/far", http.StatusOK)
		if took := time.Since(began); err != nil || took >= time.Second {
			bad++
			m.say("  a request took %s: %v", took.Round(time.Millisecond), err)
		}
		<-next
	}
	return bad
}

// allAreLive returns nil if the leader's status shows every node as live and at the newest revision.
func (m *largeMesh) allAreLive() error {
	status, err := m.Status()
	if err != nil {
		return err
	}

	live := 0
	for _, n := range status.Nodes {
		if n.Live && n.Behind == 0 {
			live++
		}
	}
	if want := len(m.Nodes) + len(m.poolOf); live < want {
		return fmt.Errorf("%d of %d", live, want)
	}
	return nil
}
