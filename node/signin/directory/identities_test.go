package directory_test

import (
	"math/rand/v2"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestIdentitiesMatchIdentityOfEachRecord(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	entries := make([]*directory.Entry, 200)
	for i := range entries {
		record := new(iapmeshv1.SignIn)
		fill(record.ProtoReflect(), random)
		entries[i] = directory.NewEntry(directory.User, "id", record)
	}

	for i, got := range directory.Identities(entries) {
		if diff := cmp.Diff(signins.IdentityOf(entries[i].SignIn().Identity), got); diff != "" {
			t.Errorf("user %d (-want +got):\n%s", i, diff)
		}
		if cap(got.Groups) > len(got.Groups) {
			t.Errorf("appending to the groups of user %d would overwrite those of the next user", i)
		}
	}
}
