package bench_test

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/testkit/hollow"
)

// This file has the operations that affect every node of a large mesh.

// awaitReplaced runs a command, and waits until value has changed on every hollow node for which it was not
// empty.
func (m *largeMesh) awaitReplaced(what string, value func(hollow.Status) string, command ...string) error {
	old := map[string]string{}
	for _, s := range m.hollowNodes() {
		old[s.Name] = value(s)
	}

	if _, err := m.administer(command...); err != nil {
		return err
	}
	return m.awaitAll("all have a new "+what, func(s hollow.Status) bool {
		return old[s.Name] == "" || value(s) != "" && value(s) != old[s.Name]
	})
}

func (m *largeMesh) rotateSessionKeys() error {
	return m.awaitReplaced("session key", func(s hollow.Status) string { return s.SessionKey },
		"rotate", "session-keys", "--kind", "session", "--wait")
}

// rotateFleetKey rotates the fleet's provisioning key, and waits until its nodes are bound to the
// successor.
func (m *largeMesh) rotateFleetKey() error {
	boundKey := func(s hollow.Status) string {
		if m.keyOf[s.Name] != fleetKey {
			return ""
		}
		return s.BoundKey
	}
	return m.awaitReplaced("provisioning key", boundKey,
		"rotate", "key", fleetKey, "--key-out", m.newKeyFile(fleetKey), "--wait")
}

// rotateCA rotates the CA, and waits until each hollow node has a certificate from the new CA.
func (m *largeMesh) rotateCA() error {
	return m.awaitReplaced("certificate", func(s hollow.Status) string { return s.Issuer }, "rotate", "ca", "--wait")
}

// nodesOf returns the names of the hollow nodes that have joined with a key and are still members.
func (m *largeMesh) nodesOf(key string) (names []string) {
	for name := range m.poolOf {
		if m.keyOf[name] == key {
			names = append(names, name)
		}
	}
	return names
}

// revokeLeakedKey revokes a provisioning key together with its nodes.
func (m *largeMesh) revokeLeakedKey() error {
	_, err := m.administer("revoke", "key", leakedKey, "--cascade", "kill", "--wait")

	for _, name := range m.nodesOf(leakedKey) {
		err = errors.Join(err, m.poolOf[name].Call("Hollow.Forget", name, new(Nothing)))
		delete(m.poolOf, name)
	}
	return err
}

// measureFleet measures one operation until commits have stopped. count is the number of nodes or keys that
// the operation changes, and budget is how many bytes a follower may receive for each of them, or 0 for no
// budget.
func (b *largeBench) measureFleet(name string, count int, budget float64, operation func() error) error {
	var took time.Duration
	c, err := b.measure(name, func() error {
		began := time.Now()
		err := operation()
		took = time.Since(began)
		if err != nil {
			b.say("  %s has failed after %.0f s: %v", name, took.Seconds(), err)
		}
		return errors.Join(err, b.settle(5*b.quietPeriod))
	})
	if c.lasted == 0 {
		return err
	}

	c = c.each(1, b.baseline)
	b.fleet[name] = c
	b.say("  %s: %s", name, c)
	perNode := c.bytes / float64(count)
	if budget > 0 {
		b.atMost(name+": bytes to a follower, per node", perNode, budget, "B", "")
	} else {
		b.result(name+": bytes to a follower, per node", fmt.Sprintf("%.0f B", perNode), "no target", true)
	}
	b.result(name+": commits; messages; control plane CPU; time",
		fmt.Sprintf("%.0f; %.0f; %.1f s; %.0f s", c.commits, c.messages, c.cpu.controls, took.Seconds()),
		"success, no election", err == nil && !c.election)
	return err
}

func (b *largeBench) measureSessionKeys() error {
	return b.measureFleet("session-keys", len(b.poolOf), 250, b.rotateSessionKeys)
}

func (b *largeBench) measureFleetKey() error {
	return b.measureFleet("provisioning-key", len(b.nodesOf(fleetKey)), 600, b.rotateFleetKey)
}

func (b *largeBench) measureCA() error { return b.measureFleet("ca", len(b.poolOf), 600, b.rotateCA) }

func (b *largeBench) measureNodeRevocation() error {
	return b.measureFleet("revoke-node", 1, 0, b.revokeNode)
}

func (b *largeBench) measureCascade() error {
	return b.measureFleet("cascade", len(b.nodesOf(leakedKey)), 0, b.revokeLeakedKey)
}

// timeRevocations revokes signed-in users a second apart until stop is closed, and returns the median time.
func timeRevocations(revocations []func() error, stop <-chan struct{}) (time.Duration, error) {
	var times []time.Duration
revoking:
	for _, revoke := range revocations {
		select {
		case <-stop:
			break revoking
		case <-time.After(time.Second):
		}

		began := time.Now()
		if err := revoke(); err != nil {
			return 0, err
		}
		times = append(times, time.Since(began))
	}

	if len(times) == 0 {
		return 0, errors.New("the rotation ended before the first revocation")
	}
	slices.Sort(times)
	return times[len(times)/2], nil
}

// measureBusyRevocation compares the time of `revoke user --wait` during a rotation with its time when idle.
func (b *largeBench) measureBusyRevocation() error {
	var revocations []func() error
	for range 2 * events {
		revocations = append(revocations, b.revokeUser())
	}

	idle, err := timeRevocations(revocations[:events], nil)
	if err != nil {
		return err
	}

	var rotationErr error
	rotated := make(chan struct{})
	go func() {
		defer close(rotated)
		rotationErr = b.rotateSessionKeys()
	}()
	busy, err := timeRevocations(revocations[events:], rotated)
	<-rotated
	if err != nil {
		return errors.Join(err, rotationErr)
	}

	b.say("  revoke user --wait: %s when idle, %s during a rotation", idle.Round(time.Millisecond),
		busy.Round(time.Millisecond))
	b.atMost("revoke user during a rotation, × idle", busy.Seconds()/idle.Seconds(), 2, "×", "")
	return errors.Join(rotationErr, b.settle(5*b.quietPeriod))
}
