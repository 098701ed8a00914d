package policy

// decideUnverified decides a request again, as if the user's unverified address counted. It never lets them
// in, but a deny that names it keeps them out. If only its verification is missing, the reason says so.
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
