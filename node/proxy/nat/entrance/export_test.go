package entrance

// Entries returns the number of entries that the server keeps for callers and nodes.
func (s *Server) Entries() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.passages) + len(s.received) + len(s.dials)
}
