package signins

// ListChecks returns how many sessions have been validated for lists.
func (s *SignIns) ListChecks() uint64 { return s.listChecks.Load() }
