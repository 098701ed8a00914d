package admincmd

import (
	"errors"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/profile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestDecliningFeaturePromptIsNotReportedAsBug(t *testing.T) {
	t.Parallel()
	c := cli.New(strings.NewReader(""), t.Output(), t.Output())
	c.Client, c.Profile = &profile.Client{}, &profile.Profile{} // only a connected command suggests a remedy

	err := confirmFeature(c, &iapmeshv1.Status{}, "new", func(string, bool) (string, error) { return "n", nil })
	if !errors.Is(err, cli.ErrDeclined) || c.Remedy(nil, err) != "" {
		t.Errorf("confirmFeature: error %v, remedy %s; want ErrDeclined and no remedy", err, c.Remedy(nil, err))
	}
}
