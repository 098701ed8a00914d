package collect

import (
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Opened says when a user or a service was last allowed to open a route.
type Opened struct {
	Subject, Route string
	At             time.Time // to the second
}

const (
	maxOpened    = 1_000_000 // else a stolen node could fill the memory
	maxUnindexed = 512 << 20 // bytes that LastOpened reads for want of an index
)

// LastOpened returns, by subject and route, when requests were last allowed. An empty subject or route stands
// for all. since is the time of the oldest stored record, or zero. Errors: Conflict while the store has no
// index, Exhausted if the answer is too long.
func (a *Aggregator) LastOpened(
	ctx context.Context, subject, route string,
) (all []Opened, since time.Time, err error) {
	terms := beginning(termOpened)
	if subject != "" {
		terms = beginning(termOpened, subject)
	}
	var last map[[2]string]uint64
	s, err := a.search(ctx, Filter{}, true, func(s *search) error {
		if _, others := s.byIndex(); !a.converts.Load() || bytesOf(others) > maxUnindexed {
			return fault.New(fault.Conflict, "the audit log has no index yet")
		}
		last = map[[2]string]uint64{}
		return s.tally([]index.Range{terms.Range}, func(term []byte, second uint64) {
			if k := [2]string(valuesOf(term[1:], 2)); (route == "" || k[1] == route) && len(last) <= maxOpened {
				last[k] = max(last[k], second)
			}
		})
	})
	if err != nil {
		return nil, since, err
	}
	defer s.close()
	if len(last) > maxOpened {
		return nil, since, fault.New(fault.Exhausted, "more than %d pairs of a user and a route: ask for one user "+
			"or one route", maxOpened)
	}
	for k, second := range last {
		all = append(all, Opened{k[0], k[1], time.Unix(int64(second), 0).UTC()})
	}
	slices.SortFunc(all, func(x, y Opened) int {
		return cmp.Or(cmp.Compare(x.Subject, y.Subject), cmp.Compare(x.Route, y.Route))
	})
	err = s.ordered(false, 1, func(e Entry) bool {
		since = e.Record.Time
		return false
	})
	return all, since, err
}

func bytesOf(pieces []*piece) (sum int64) {
	for _, p := range pieces {
		sum += p.end
	}
	return sum
}

// refusalKind is refused requests that are alike.
type refusalKind struct {
	minute             uint64 // since 1970
	route, region, who string
}

// maxRefusalKinds bounds the answer of refusals. Beyond it, counts name nobody, and beyond twice as many no
// route either.
const maxRefusalKinds = 10_000

// refusals counts the decisions "deny" of a time, and returns their kinds in order.
func (a *Aggregator) refusals(
	ctx context.Context, from, to time.Time,
) (kinds []refusalKind, counts map[refusalKind]uint64, err error) {
	terms := beginning(termRefusal).Range
	terms.From = string(appendMinute([]byte{termRefusal}, from))
	s, err := a.search(ctx, Filter{From: from, To: to}, true, func(s *search) error {
		counts = map[refusalKind]uint64{}
		return s.tally([]index.Range{terms}, func(term []byte, n uint64) {
			if len(term) < 9 {
				return
			}
			v := valuesOf(term[9:], 3)
			k := refusalKind{binary.BigEndian.Uint64(term[1:]), v[0], v[1], v[2]}
			if counts[k] == 0 && len(counts) >= maxRefusalKinds {
				k.who = ""
			}
			if counts[k] == 0 && len(counts) >= 2*maxRefusalKinds {
				k.route, k.region = "", ""
			}
			counts[k] += n
		})
	})
	if err != nil {
		return nil, nil, err
	}
	s.close()
	return slices.SortedFunc(maps.Keys(counts), func(x, y refusalKind) int {
		return cmp.Or(cmp.Compare(x.minute, y.minute), cmp.Compare(x.route, y.route),
			cmp.Compare(x.region, y.region), cmp.Compare(x.who, y.who))
	}), counts, nil
}
