package collect

import "context"

type rejectionsKey struct{}

// CountRejections returns a context for sending one batch. Calls to [ReportRejections] with that context add
// to *n.
func CountRejections(ctx context.Context, n *int) context.Context {
	return context.WithValue(ctx, rejectionsKey{}, n)
}

// ReportRejections lets an export's sender report records that the receiver dropped although it accepted the
// batch, as in OTLP's partial success. An error would make the exporter send the batch again.
func ReportRejections(ctx context.Context, records int) {
	if n, ok := ctx.Value(rejectionsKey{}).(*int); ok {
		*n += records
	}
}
