package web_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

func TestOversizedFormIsRefused(t *testing.T) {
	t.Parallel()

	for size, want := range map[int]error{web.MaxUpload: nil, 4 * web.MaxUpload: web.ErrFileTooLarge} {
		body := strings.NewReader("reason=" + strings.Repeat("a", size))
		r := web.Request{Request: httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", body)}
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")

		if err := r.ReadForm(); !errors.Is(err, want) {
			t.Errorf("a form of %d bytes: got error %v, want %v", size, err, want)
		}
	}
}
