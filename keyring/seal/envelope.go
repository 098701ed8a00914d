package seal

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// MaxEnvelope is the maximum size of an envelope in bytes.
const MaxEnvelope = maxFile

// NewEnvelope generates a data key for a single file that leaves the machine, such as a snapshot. It returns
// an envelope to store in that file, and a Sealer for the key. The envelope contains the data key wrapped by
// each provider in d.URLs. Relative file:// URLs are resolved against d.Path, and missing key files are
// generated.
func (d Directory) NewEnvelope(ctx context.Context) ([]byte, *Sealer, error) {
	f, key, err := d.newKey(ctx)
	if err != nil {
		return nil, nil, err
	}
	envelope, err := json.Marshal(f)
	if err != nil {
		return nil, nil, fault.New(fault.Internal, "seal: %w", err)
	}
	sealer, err := newSealer(key, f.Wraps[0].URL)
	return envelope, sealer, err
}

// OpenEnvelope opens an envelope from NewEnvelope, using the first key provider that works. It tries d.URLs
// first, since the key may have moved, and then the URLs recorded in the envelope. If every provider fails,
// it returns an Unavailable error that describes each failure.
func (d Directory) OpenEnvelope(ctx context.Context, envelope []byte) (*Sealer, error) {
	f, err := parseFile(envelope)
	if err != nil {
		return nil, fault.New(fault.Invalid, "envelope: %w", err)
	}

	var problems []error
	for _, w := range f.Wraps {
		for _, raw := range append(slices.Clone(d.URLs), w.URL) {
			key, err := d.unwrapBy(ctx, raw, w.Wrapped)
			if err == nil {
				return newSealer(key, redactURL(raw))
			}
			if !slices.ContainsFunc(problems, func(have error) bool { return have.Error() == err.Error() }) {
				problems = append(problems, err)
			}
		}
	}

	return nil, fault.New(fault.Unavailable, "none of the key providers can "+
		"unseal it: %w", errors.Join(problems...))
}
