package upstream

import "time"

// SetMaxConnectionAge replaces maxConnectionAge. Virtual time does not advance while real sockets are open.
func (p *Pool) SetMaxConnectionAge(age time.Duration) { p.maxConnectionAge = age }

// SetClock replaces the clock that measures how long a name has been missing.
func (p *Pool) SetClock(now func() time.Time) { p.now = now }
