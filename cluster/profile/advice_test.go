package profile

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestMissingProfileSuggestsSudo(t *testing.T) {
	t.Parallel()
	_, err := Load(filepath.Join(t.TempDir(), "default.json"))
	if err == nil || !strings.Contains(err.Error(), "with sudo") {
		t.Errorf("Load of a missing profile: got error %v, want it to suggest sudo", err)
	}
}

func TestBlockedAccountErrorOmitsLoginHint(t *testing.T) {
	t.Parallel()
	s := Session{Login: "iapmesh admin login console.example.com"}

	for code, wantLogin := range map[string]bool{"": true, diag.ErrorAccountBlocked: false} {
		err := s.ended(fault.WithCode(fault.New(fault.Unauthenticated, "the session is not valid"), code))
		if !SessionEnded(err) || strings.Contains(err.Error(), s.Login) != wantLogin {
			t.Errorf("error for code %q = %v, want a session-ended error with login hint = %v", code, err, wantLogin)
		}
	}
}
