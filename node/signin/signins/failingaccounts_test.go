package signins_test

import (
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

type lockedBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *lockedBuffer) contains(text string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Contains(b.text.String(), text)
}

type wrongSecret struct{}

func (wrongSecret) Error() string         { return "invalid_client" }
func (wrongSecret) AffectsAllUsers() bool { return true }

const (
	leaver, otherLeaver = "okta/leaver", "okta/other"
	bob                 = "okta/bob"
	outageLogged        = "an identity provider does not answer"
)

// accountFixture is a cluster with four signed-in users. The provider returns an error for the users in
// deleted.
type accountFixture struct {
	*cluster
	cookies map[string]renewalCookie
	deleted []string
}

func newAccountFixture(t *testing.T, deleted ...string) *accountFixture {
	o := &accountFixture{cluster: newCluster(t), cookies: map[string]renewalCookie{}, deleted: deleted}
	o.intercept = func(subject string) error {
		if slices.Contains(o.deleted, subject) {
			return fault.New(fault.Unavailable, "it answers 500")
		}
		return nil
	}

	for _, subject := range []string{ana, bob, leaver, otherLeaver} {
		id, secret := o.signIn(subject, true)
		o.cookies[subject] = renewalCookie{id, secret}
	}
	return o
}

func (o *accountFixture) renews(subjects ...string) {
	for _, subject := range subjects {
		o.renewAtRate([]renewalCookie{o.cookies[subject]}, 1)
	}
}

// wantWarning checks that there is exactly one warning, which has this code and contains this text.
func (o *accountFixture) wantWarning(code, text string) {
	o.t.Helper()
	if got := o.currentLeader().Warnings(); !o.warnsOf(text) || got[0].Code != code || code == "" && got[0].Command != "" {
		o.t.Fatalf("warnings = %v, want one with the code %q and the text %q", got, code, text)
	}
}

func (o *accountFixture) wantNoWarning() {
	o.t.Helper()
	if got := o.currentLeader().Warnings(); len(got) > 0 {
		o.t.Fatalf("unexpected warnings: %v", got)
	}
}

func TestWarningNamesSingleAccountWhoseProviderChecksFail(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const command = "iapmesh revoke user okta/leaver --block"
		o := newAccountFixture(t, leaver)
		time.Sleep(time.Hour) // until the checks are due

		o.renews(ana, leaver, bob)
		o.wantWarning(diag.WarnAccountCheck, "okta/leaver (leaver@example.com): it answers 500")
		if w := o.currentLeader().Warnings()[0]; w.Command != command || !diag.Concerns(w, diag.User, leaver) {
			t.Errorf("warning = %v, want it to name the user and the revoke command", w)
		}
		if !o.log.contains(command) || o.log.contains(outageLogged) {
			t.Errorf("want the log to contain the revoke command and no outage; log:\n%s", &o.log.text)
		}

		time.Sleep(time.Minute) // a single failure may be transient
		o.wantNoWarning()
	})
}

func TestRepeatedFailureOfAnAccountWarnsUntilItIsResolved(t *testing.T) {
	t.Parallel()
	for name, resolve := range map[string]func(*accountFixture){
		"a check succeeds": func(o *accountFixture) {
			o.deleted = nil
			o.renews(leaver)
		},
		"session.offline ends": func(*accountFixture) { time.Sleep(3 * time.Hour) },
		"the user is blocked": func(o *accountFixture) {
			at := revision.Revision{Epoch: 1, Index: 6}
			o.view.Keyring = keyring.NewSnapshot(at, keyring.Contents{
				Nodes: o.view.Keyring.Nodes,
				Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSubject: {
					leaver: {Kind: keyring.RevokeSubject, Value: leaver, Block: true, Revision: at},
				}},
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				o := newAccountFixture(t, leaver)
				time.Sleep(time.Hour) // until the checks are due
				o.renews(leaver, ana)
				time.Sleep(10 * time.Minute)
				o.renews(leaver, bob)

				time.Sleep(time.Hour)
				o.wantWarning(diag.WarnAccountCheck, leaver)

				resolve(o)
				o.wantNoWarning()
			})
		})
	}
}

func TestFailuresOfSeveralAccountsWarnAboutTheProvider(t *testing.T) {
	t.Parallel()
	for name, scenario := range map[string]func(*accountFixture){
		"in a row": func(o *accountFixture) {
			o.renews(leaver, otherLeaver)
			o.wantWarning("", "okta is not responding to the leader's checks (")
			if !o.log.contains(outageLogged) {
				o.t.Error("the log does not report the provider's outage")
			}

			o.renews(ana)
			o.wantNoWarning()
		},
		"minutes apart": func(o *accountFixture) {
			o.renews(leaver)
			time.Sleep(5 * time.Minute)
			o.renews(otherLeaver)
			o.wantWarning("", "okta is not responding to the leader's checks (")
		},
		"between successful checks": func(o *accountFixture) {
			o.renews(leaver, ana, otherLeaver, bob)
			o.wantWarning("", "checks of 2 accounts (it answers 500): okta/leaver (leaver@example.com)")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				o := newAccountFixture(t, leaver, otherLeaver)
				time.Sleep(time.Hour) // until the checks are due
				scenario(o)
			})
		})
	}
}

func TestProviderWideErrorsDoNotSuggestBlockingUser(t *testing.T) {
	t.Parallel()
	for _, failure := range []error{signins.ErrNoAnswer, wrongSecret{}} {
		synctest.Test(t, func(t *testing.T) {
			o := newAccountFixture(t)
			time.Sleep(time.Hour) // until the checks are due
			o.providerError = failure

			o.renews(ana)
			o.wantWarning("", "okta is not responding to the leader's checks of okta/ana")
			if o.log.contains("--block") {
				t.Errorf("failure %v: the log suggests --block, want no such suggestion", failure)
			}
		})
	}
}
