package probe

import (
	"slices"
	"time"
)

// These constants limit the rate of one proxy's probes, to avoid address bans and account lockouts.
const (
	probeInterval = 30 * time.Second // between background probes of a login
	shortPause    = 50 * time.Second // after the first refusals, so a quick fix shows within a minute

	// By default, fail2ban bans an address after five failures in ten minutes. Directory services reset an
	// account's failure count after 10 to 30 minutes without a failure.
	banWindow   = 10 * time.Minute
	lockWindow  = time.Hour
	maxRefusals = 4 // per window
)

func (r Risk) window() time.Duration {
	if r == LocksAccount {
		return lockWindow
	}
	return banWindow
}

// pause returns how long to wait after the nth consecutive refusal. A server counts failures per client
// address for bans, but across all proxies for account lockouts.
func (r Risk) pause(n, proxies int) time.Duration {
	switch {
	case r != LocksAccount && n <= 2, r == LocksAccount && n == 1 && proxies <= 1:
		return shortPause
	case r != LocksAccount:
		return banWindow
	}
	return lockWindow * time.Duration(max(proxies, 1))
}

// refusal is a failed login that the server may count toward a ban or lockout.
type refusal struct {
	login Login
	risk  Risk
	at    time.Time
}

func (r refusal) countsAgainst(l Login) bool {
	switch r.risk {
	case BansAddress:
		return true
	case AbortsLogin:
		return r.login.Route == l.Route
	default:
		return r.login.Account == l.Account
	}
}

// server is the state shared by all routes to one upstream, across all its addresses.
type server struct {
	turn     chan struct{} // serializes probes, so that each sees the refusals of earlier ones
	refusals []refusal     // oldest first
}

// counted returns the refusals that the server may still count against l.
func (s *server) counted(l Login, now time.Time) (out []refusal) {
	s.refusals = slices.DeleteFunc(s.refusals, func(r refusal) bool { return now.Sub(r.at) >= r.risk.window() })
	for _, r := range s.refusals {
		if r.countsAgainst(l) {
			out = append(out, r)
		}
	}
	return out
}

// pausedUntil returns the earliest time at which the credential may be sent to the server again.
func (e *entry) pausedUntil(now time.Time) time.Time {
	if e.newCredential {
		return time.Time{}
	}
	room := maxRefusals
	if !e.active() {
		room-- // A probe for doctor must leave one attempt for the background probe that detects a fix.
	}
	counted := e.server.counted(e.login, now)
	if len(counted) < room {
		return e.pauseEnds
	}
	oldest := counted[len(counted)-room]
	return slices.MaxFunc([]time.Time{e.pauseEnds, oldest.at.Add(oldest.risk.window())}, time.Time.Compare)
}

// maxChallenges limits how many challenges are kept for a server whose password keeps changing.
const maxChallenges = 8

// recordRefusal records a refused login and starts a pause. sharers is the number of addresses at which the
// login is failing.
func (e *entry) recordRefusal(f *Failure, now time.Time, sharers int) {
	e.streak, e.refusal = e.streak+1, f
	e.pauseEnds = now.Add(f.Risk.pause(e.streak, max(e.terms.Proxies, 1)*sharers))
	e.server.refusals = append(e.server.refusals, refusal{e.login, f.Risk, now})
	if f.Challenge != "" && !slices.Contains(e.challenges, f.Challenge) {
		e.challenges = append(e.challenges[max(0, len(e.challenges)+1-maxChallenges):], f.Challenge)
	}
}

// recordSuccess clears the failure history of a login that succeeded.
func (e *entry) recordSuccess() {
	e.health.Pass()
	e.streak, e.pauseEnds, e.challenges = 0, time.Time{}, nil
	e.server.refusals = slices.DeleteFunc(e.server.refusals, func(r refusal) bool { return r.login == e.login })
}
