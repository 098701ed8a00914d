package client_test

import (
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/client"
)

func TestDialRejectsMissingOrEmptyProfile(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "ana.json")
	if _, err := client.Dial(path); status.Code(err) != codes.NotFound {
		t.Errorf("Dial with a missing profile: got error %v, want NotFound", err)
	}
	if _, err := client.DialJSON([]byte("{}")); status.Code(err) != codes.InvalidArgument {
		t.Errorf("DialJSON with an empty profile: got error %v, want InvalidArgument", err)
	}

	_, err := client.Dial(path)
	if got := client.InfoOf(err); got.Code != "not_found" || len(status.Convert(err).Details()) != 1 {
		t.Errorf("error info for a missing profile = %+v with details %v, want code not_found and one detail",
			got, status.Convert(err).Details())
	}
}

func TestDialRejectsProfileContentsWithoutEchoingThem(t *testing.T) {
	t.Parallel()
	_, err := client.Dial(`{"name": "ana", "key": "hunter2`)

	if status.Code(err) != codes.InvalidArgument || strings.Contains(err.Error(), "hunter2") {
		t.Errorf("Dial = %v, want InvalidArgument without the contents", err)
	}
}
