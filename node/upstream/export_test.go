package upstream

import "time"

// SetMaxConnectionAge replaces maxConnectionAge. Virtual time does not advance while real sockets are open.
func (p *Pool) SetMaxConnectionAge(age time.Duration) { p.maxConnectionAge = age }
