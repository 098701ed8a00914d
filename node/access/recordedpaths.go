package access

import (
	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

// decideRecorded is like decideAs, but evaluates every path in the request's audit record.
func (a *evaluator) decideRecorded(record *audit.Record, r policy.Request, who identity.Identity) verdict {
	first := a.decideAs(r, who)
	if !first.Allow {
		return first
	}

	others, err := otherRecordedPaths(record, first.route)
	if err != nil {
		first.Decision = policy.Decision{Refused: true, Reason: "refused: " + err.Error()}
		return first
	}

	for _, path := range others {
		if path == "" || !first.Allow {
			continue
		}
		r.Path = path
		v := a.decideAs(r, who)
		if v.route != first.route {
			first.Decision = policy.Decision{Refused: true, Reason: "refused: it also has a path of another route"}
		} else if !v.Allow {
			return v
		}
	}
	return first
}

// otherRecordedPaths returns the additional paths in a record that the policies also had to allow, such as a
// WebDAV destination. Some may be empty.
func otherRecordedPaths(record *audit.Record, route *resource.Route) ([]string, error) {
	var paths []string
	for _, name := range target.RecordedPaths {
		paths = append(paths, record.Detail[name])
	}

	for _, name := range target.RecordedRawPaths {
		if record.Detail[name] == "" {
			continue
		}

		path, err := target.Parse(record.Detail[name])
		if err != nil {
			return nil, err
		}
		decodings, err := path.Decodings(route)
		if err != nil {
			return nil, err
		}
		paths = append(paths, decodings...)
	}

	return paths, nil
}
