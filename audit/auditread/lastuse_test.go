package auditread_test

import (
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/auditread"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestLastUseOfDistinguishesUsedUnusedIrrelevantAndUnknown(t *testing.T) {
	t.Parallel()
	const no = iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO
	resp := &iapmeshv1.ListAccessResponse{LogSince: timestamppb.Now()}
	for want, a := range map[auditread.LastUse]*iapmeshv1.Access{
		auditread.UsedAt:        {Answer: no, LastOpenedAt: timestamppb.Now()},
		auditread.UseIrrelevant: {Answer: no},
		auditread.NotUsedSince:  {},
	} {
		if got := auditread.LastUseOf(resp, a); got != want {
			t.Errorf("LastUseOf(%v) = %d, want %d", a, got, want)
		}
	}

	if got := auditread.LastUseOf(&iapmeshv1.ListAccessResponse{}, &iapmeshv1.Access{}); got != auditread.UseUnknown {
		t.Errorf("LastUseOf without an audit log = %d, want UseUnknown", got)
	}
}
