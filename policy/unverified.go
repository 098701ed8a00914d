package policy

// decideUnverified reevaluates a request as if the user's unverified email address were verified. This never
// grants access, but it does enforce a deny that names the address. If only the missing verification prevents
// access, the denial reason says so.
func (s *Set) decideUnverified(r *Request, rt *route, d Decision) Decision {
	if r.Principal.UnverifiedEmail == "" {
		return d
	}
	switch ifVerified := s.evaluate(asVerified(r), rt); {
	case d.Allow && !ifVerified.Allow:
		return ifVerified
	case !d.Allow && ifVerified.Allow:
		d.Reason += "; the e-mail address of this user is not verified"
	}
	return d
}

func asVerified(r *Request) *Request {
	trusted := *r
	trusted.Principal.Email = r.Principal.UnverifiedEmail
	return &trusted
}

// ReadsAddress reports whether any Cedar policy reads the user's email address or its domain. Such a policy
// may grant more access to a user without an address. Short-form rules never do.
func (s *Set) ReadsAddress() bool {
	for _, r := range s.byID {
		if !r.short && r.needs&needUser != 0 {
			return true
		}
	}
	return false
}
