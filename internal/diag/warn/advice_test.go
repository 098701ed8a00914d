package warn_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestAdviceForFailingAccountSuggestsBlockingIt(t *testing.T) {
	t.Parallel()
	got := warn.AdviceAbout(&iapmeshv1.Warning{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, Code: diag.WarnAccountCheck,
	})
	if !strings.Contains(got.Title, "account") || !strings.Contains(got.Do, "block it") {
		t.Errorf("advice = %+v, want a title about the account and the suggestion to block it", got)
	}
}

func TestEveryWarningKindHasAdvice(t *testing.T) {
	t.Parallel()
	for number, name := range iapmeshv1.WarningKind_name {
		a := warn.AdviceFor(iapmeshv1.WarningKind(number))
		if number != 0 && (a.Title == "" || a.Meaning == "" || a.Do == "") {
			t.Errorf("warning kind %s lacks a title, meaning or remedy: add a row in kinds.go", name)
		}
	}
}
