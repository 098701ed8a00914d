package idpsuite_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

const workday = 12 * time.Hour

// The columns of the manual's table of time limits.
const (
	disabledUser = "Disabled account: new requests"
	disabledConn = "Disabled account: open connections"
	lostGroup    = "Removed group"
	outage       = "IdP outage"
)

// results holds the measured cells of the table, by provider and column.
type results map[[2]string]string

// note sets a cell, unless it already has a value.
func (r results) note(u *user, column, value string) {
	if !r.has(u, column) {
		r[[2]string{u.at.name, column}] = value
	}
}

func (r results) has(u *user, column string) bool { return r[[2]string{u.at.name, column}] != "" }

// table returns the results as Markdown.
func (r results) table() string {
	columns := []string{disabledUser, disabledConn, lostGroup, outage}
	header := row("Provider", strings.Join(columns, " | ")) + "|---|---|---|---|---|\n"

	return header + groupedRows(func(p profile) (cells []string) {
		for _, column := range columns {
			cells = append(cells, r[[2]string{p.name, column}])
		}
		return cells
	})
}

func short(d time.Duration) string {
	if d%time.Hour == 0 {
		return fmt.Sprintf("%d h", d/time.Hour)
	}
	return fmt.Sprintf("%d min", d/time.Minute)
}

// lasted formats the duration of something that ended during the last clock step.
func (c *company) lasted() string { return short(c.elapsed - step) }

func TestMeasuredTimesUntilAccessEndsMatchDocs(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	c, found := newCompany(t, profiles()), results{}
	for _, measure := range []func(*company, results){measureRemovedGroup, measureDisabledAccount, measureProviderOutage} {
		c.elapsed = 0
		measure(c, found)
	}
	checkManual(t, found.table())
}

func TestSessionLastsUntilSessionMax(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	// These cover an idle timeout at the provider, a shared refresh token, and rechecks through the browser.
	c := newCompany(t, []profile{keycloak(), dex(), samlProfiles()[0]})
	users := c.signInAtAllProviders("ana")
	c.advanceTo(workday-step, func() {
		for _, u := range users {
			if status, text := u.visit("staff"); status != http.StatusOK || u.forms() != 1 {
				c.t.Fatalf("%s: got status %d after %d login forms, want 200 after 1 form: %s", u, status, u.forms(), text)
			}
			if !u.stream.open() {
				c.t.Fatalf("%s: the connection closed before session.max, want it open", u)
			}

			if c.elapsed%(2*time.Hour) != 0 {
				continue
			}
			if u.opens("mfa1") || u.opens("mfa12") != u.at.traits().mfa {
				c.t.Fatalf("%s: renewals changed the age of the MFA, want the 1h MFA route denied, and the 12h route allowed if the provider reports MFA",
					u)
			}
		}
	})

	c.advanceTo(workday+2*step, func() {})
	for _, u := range users {
		if !u.stream.ends() || u.fetches("staff") {
			c.t.Errorf("%s: the session or its connection still works after session.max, want both ended", u)
		}
	}
}

func measureRemovedGroup(c *company, found results) {
	users := c.signInAtAllProviders("ana")
	for _, u := range users {
		u.at.change(func() { u.groups = []string{"all"} })
		if u.at.staff == "" {
			found.note(u, lostGroup, "no groups")
		}
	}

	c.advanceTo(time.Hour+step, func() {
		for _, u := range users {
			if !found.has(u, lostGroup) && !u.fetches("staff") {
				found.note(u, lostGroup, c.lasted())
			}
		}
	})
}

func measureDisabledAccount(c *company, found results) {
	users, deniedAt := c.signInAtAllProviders("bob"), map[*user]time.Duration{}
	for _, u := range users {
		u.stream = u.connect("any") // this route depends on neither groups nor email
		u.at.change(func() { u.disabled = true })
	}

	c.advanceTo(workday+2*step, func() {
		for _, u := range users {
			switch {
			case deniedAt[u] == 0 && !u.fetches("any"):
				deniedAt[u] = c.elapsed
				if u.opens("any") {
					c.t.Errorf("%s: the disabled user's browser can still open the route, want access denied", u)
				}
				found.note(u, disabledUser, c.lasted())
			case deniedAt[u] == 0:
			case c.elapsed == deniedAt[u]+step && !u.stream.open():
				found.note(u, disabledConn, short(deniedAt[u]-step))
			case c.elapsed == workday-step && u.stream.open():
				found.note(u, disabledConn, short(workday))
			case c.elapsed == workday+2*step && !u.stream.ends():
				c.t.Errorf("%s: the connection is still open after session.max, want it closed", u)
			}
		}
	})
}

func measureProviderOutage(c *company, found results) {
	users := c.signInAtAllProviders("carol")
	for _, s := range c.servers {
		s.change(func() { s.down = true })
	}

	c.advanceTo(5*time.Hour+step, func() {
		for _, u := range users {
			if !found.has(u, outage) && !u.fetches("staff") {
				found.note(u, outage, c.lasted())
			}
		}
	})

	for _, s := range c.servers {
		s.change(func() { s.down = false })
	}
	c.advanceTo(c.elapsed+step, func() {})

	for _, u := range users {
		if status, text := u.visit("staff"); status != http.StatusOK {
			c.t.Errorf("%s: status after the provider recovered = %d, want 200: %s", u, status, text)
		}
	}
}

// Without refresh tokens, each recheck creates a session. After five hours, the browser has had more sessions
// than its cookie can list.
func TestSignOutEndsConnectionsAfterManyRechecks(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	c := newCompany(t, []profile{google(), samlProfiles()[0]})
	users := c.signInAtAllProviders("ana")
	c.advanceTo(5*time.Hour, func() {
		for _, u := range users {
			if !u.opens("any") || !u.stream.open() {
				t.Fatalf("%s: the session or its connection ended before the sign-out, want both alive", u)
			}
		}
	})

	for _, u := range users {
		u.signOut()
		if !u.stream.ends() {
			t.Errorf("%s: the connection is still open after the sign-out, want it closed", u)
		}
	}
}
