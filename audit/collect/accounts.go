package collect

import (
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/internal/index"
)

// maxAccounts limits the number of subjects per email address. Only a compromised node reports that many.
const maxAccounts = 1000

func isEmail(text string) bool { return strings.Contains(text, "@") }

// resolveAccounts finds the subjects that have used the filter's email addresses, and adds them to the
// filter. A search by address then also finds records that contain only the subject, such as an unblock. Call
// it before survey.
func (s *search) resolveAccounts(covered *coverage) error {
	f := s.filter
	emails := slices.DeleteFunc([]string{f.User, f.Text}, func(text string) bool { return !isEmail(text) })
	if len(emails) == 0 {
		return nil
	}

	// Finding an address's subjects means searching the whole log, because the user may have signed in at any
	// time. Skip that search unless some record identifies its target only by subject.
	wider := f
	withoutUser(&wider)
	wider.lacks = auditfacts.LacksTargetEmail
	if needed, err := s.hasLacking(wider); err != nil || !needed && !f.Follow {
		return err
	}

	f.accounts = map[string][]string{}
	for _, email := range emails {
		subjects := map[string]bool{}
		err := s.findAccounts(email, subjects)
		if errors.Is(err, errLostIndex) || s.ctx.Err() != nil {
			return errors.Join(err, s.ctx.Err())
		}

		// An unreachable bucket must not fail a search for records that are on the local disk.
		if err != nil || len(subjects) >= maxAccounts {
			covered.add("accounts_not_resolved", "Some blocks and unblocks may be missing: the accounts of the "+
				"email address could not all be looked up. Search for the user's subject instead.")
		}
		f.accounts[email] = slices.Collect(maps.Keys(subjects))
	}

	s.selector, s.clauses = newSelector(f), f.clauses()
	return nil
}

// findAccounts adds to subjects every subject that has used the email address, at any time and on any node.
func (s *search) findAccounts(email string, subjects map[string]bool) error {
	all := s
	if s.filter.Node != "" {
		var err error
		all, err = s.a.search(s.ctx, Filter{From: s.filter.From}, true, func(*search) error { return nil })
		if err != nil {
			return err
		}
		defer all.close()
	}

	add := func(subject string) {
		if len(subjects) < maxAccounts {
			subjects[subject] = true
		}
	}
	terms, byEmail := withEmail(email), all.with(Filter{User: email})
	scanned := map[index.Index]bool{}
	var errs []error

	for _, p := range slices.Concat(all.nodes...) {
		switch writer := p.reader.writer; {
		case p.index != nil && !scanned[p.index]:
			scanned[p.index] = true
			err := p.index.Scan(terms.Range, func(term []byte, _ []index.Postings) {
				add(string(term[len(terms.From):]))
			})
			errs = append(errs, all.indexFailed(p.file, err))
		case p.index != nil, isMarkerPath(p.path):
		case p.empty && writer != nil && !writer.Control:
			// A proxy's old files are too large to scan without an index. Skip them, since the leader also records
			// each sign-in.
		default:
			_, err := byEmail.scan(p, func(r row) {
				if facts := auditfacts.Of(r.record); strings.EqualFold(facts.Email, email) {
					add(facts.Subject)
				}
			})
			errs = append(errs, err)
		}
	}
	return errors.Join(append(errs, byEmail.unread)...)
}
