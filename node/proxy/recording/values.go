package recording

import (
	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

// NamedValue is a part of a request, such as a tool's arguments. Name is used as the event name.
type NamedValue struct {
	Name string
	Data []byte
}

// Values records the first 64 KiB of each value. They must be the request's only events. It skips empty
// values, and does nothing unless the route records content.
func Values(p Permit, values ...NamedValue) error {
	if !p.RecordsContent() {
		return nil
	}

	var events []gate.Event
	for _, v := range values {
		events = append(events, split(v.Name, nil, v.Data[:min(len(v.Data), maxPlain)])...)
		if len(v.Data) > maxPlain {
			events = append(events, event(audit.EventCut, nil))
		}
	}
	if len(events) == 0 {
		return nil
	}

	events[len(events)-1].Detail[audit.DetailLast] = "true"
	return New(p).write(events...)
}
