package session_test

import (
	"crypto/ed25519"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// untilAnnouncement returns how long the node takes to announce a key, to the minute.
func (r *rotationFixture) untilAnnouncement() time.Duration {
	began := time.Now()
	for before := r.announceCount(); r.announceCount() == before; {
		time.Sleep(time.Minute)
		synctest.Wait()
	}
	return time.Since(began)
}

func TestScheduledRotationsSpreadOutAndAreNeverLate(t *testing.T) {
	const interval = resource.DefaultKeyRotation
	var waits []time.Duration
	for range 12 { // proxies whose keys became active at the same moment
		synctest.Test(t, func(t *testing.T) {
			r := startRotation(t)
			defer r.stop()
			waits = append(waits, r.untilAnnouncement())
		})
	}

	first, last := slices.Min(waits), slices.Max(waits)
	if first < interval*9/10 || last > interval-10*time.Minute {
		t.Errorf("successors were announced after %v to %v, want 90 to 99 %% of %v", first, last, interval)
	}
	if last-first < 15*time.Minute {
		t.Errorf("all proxies rotated within %v, want them spread over at least 15m", last-first)
	}
}

func TestRestartKeepsTheRotationTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startRotation(t)
		defer func() { r.stop() }()
		first := r.signingKID(t)
		want := r.untilAnnouncement()

		for range 3 {
			// Start over with the same key, in a process that has never seen it.
			r.stop()
			r.commit(func(c *keyring.Contents) {
				for kid, k := range c.SigningKeys {
					if k.State == keyring.SigningAnnounced {
						delete(c.SigningKeys, kid)
					}
				}
				k := *c.SigningKeys[first]
				k.ActiveAt = time.Now()
				c.SigningKeys[first] = &k
			})
			r.open(t)
			r.start(t)

			if got := r.untilAnnouncement(); got != want {
				t.Errorf("after a restart, the successor was announced after %v instead of %v", got, want)
			}
		}
	})
}

func TestNodeWithManyValidKeysDoesNotRotateEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startRotation(t)
		defer r.stop()
		for range keyring.MaxSessionKeys / 2 {
			pub, private, err := ed25519.GenerateKey(nil)
			if err != nil {
				t.Fatal(err)
			}
			r.commit(func(c *keyring.Contents) {
				k := *c.SigningKeys[r.m.kid("eu")]
				k.KID, k.PublicKey, k.State = session.KIDOf(pub), pub, keyring.SigningVerifyOnly
				c.SigningKeys[k.KID] = &k
			})
			if err := r.keys.Add(private, r.Load().Revision); err != nil {
				t.Fatal(err)
			}
		}

		if got := r.untilAnnouncement(); got != resource.DefaultKeyRotation {
			t.Errorf("the successor was announced after %v, want the full rotation interval", got)
		}
	})
}
