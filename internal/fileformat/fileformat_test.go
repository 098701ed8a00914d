package fileformat_test

import (
	"errors"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fileformat"
)

func TestCheckJSONReturnsErrNewerOnlyForHigherVersion(t *testing.T) {
	t.Parallel()
	for data, want := range map[string]bool{
		`{}`: false, `{"version":1}`: false, `{"version":2}`: false, `{"version":3}`: true,
		`{"key":[1],"version":40}`: true, `{"version":3`: false, ``: false, `[]`: false,
	} {
		if err := fileformat.CheckJSON([]byte(data), 2); errors.Is(err, fileformat.ErrNewer) != want {
			t.Errorf("CheckJSON(%s): got error %v, want ErrNewer = %v", data, err, want)
		}
	}
}
