package policy

// decideUnverified reevaluates a request as if the user's unverified email address were verified. That never
// grants access, but a deny that names the address does apply. If verification is all that is missing, the
// reason mentions it.
func (s *Set) decideUnverified(r *Request, rt *route, d Decision) Decision {
	if r.Principal.UnverifiedEmail == "" {
		return d
	}
	switch with := s.evaluate(asVerified(r), rt); {
	case d.Allow && !with.Allow:
		return with
	case !d.Allow && with.Allow:
		d.Reason += "; the e-mail address of this user is not verified"
	}
	return d
}

func asVerified(r *Request) *Request {
	trusted := *r
	trusted.Principal.Email = r.Principal.UnverifiedEmail
	return &trusted
}

// ReadsAddress reports whether a Cedar text reads the e-mail address or its domain. Such a policy may allow
// more to a user without an address. The short form never does.
func (s *Set) ReadsAddress() bool {
	for _, r := range s.byID {
		if !r.short && r.needs&needUser != 0 {
			return true
		}
	}
	return false
}
