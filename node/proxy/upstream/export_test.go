package upstream

import "time"

// SetMaxConnectionAge replaces maxConnectionAge. Virtual time does not advance while real sockets are open.
func (p *Pool) SetMaxConnectionAge(age time.Duration) { p.maxConnectionAge = age }

// SetBriefIdle replaces briefIdle, so that a test that counts connections survives a stall of the machine.
func (p *Pool) SetBriefIdle(idle time.Duration) { p.briefIdle = idle }

// SetClock replaces the clock that decides when an address is dropped.
func (p *Pool) SetClock(now func() time.Time) { p.now = now }

// AssumeHalfOpen overrides the pool's detection of whether the system supports half-open probes.
func (p *Pool) AssumeHalfOpen(works bool) { p.halfOpen = func() bool { return works } }

// HTTPFailure returns why u is ejected, or else why it fails its route's HTTP checks.
func (u *Upstream) HTTPFailure() Failure {
	if !u.Healthy() {
		return u.Failure()
	}
	return Failure(u.pool.routes.HTTPHealth(u.config.HealthOf).Failure(u.Name).Reportable())
}
