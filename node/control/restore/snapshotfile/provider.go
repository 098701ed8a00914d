package snapshotfile

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// CheckProvider returns nil if the key provider at url can decrypt the snapshot on its own. Unlike [Open], it
// does not fall back to the key providers named in the file. It never creates a key file.
func CheckProvider(ctx context.Context, path string, providers seal.Directory, url string) error {
	f, err := os.Open(path)
	if err != nil {
		return fault.New(fault.Invalid, "snapshot: %w", err)
	}
	defer f.Close()

	providers.Path, providers.URLs = filepath.Dir(path), nil
	_, err = read(f, func(envelope []byte) (sealer, error) {
		envelope, err := withProvider(envelope, url)
		if err != nil {
			return nil, fault.New(fault.Invalid, "envelope: %w", err)
		}
		return providers.OpenEnvelope(ctx, envelope)
	})

	// Return the provider's own errors, without the wrapping message that no provider works.
	var causes interface{ Unwrap() []error }
	if errors.As(err, &causes) {
		return errors.Join(causes.Unwrap()...)
	}
	return err
}

// withProvider returns a copy of the envelope in which every wrapped key names the same key provider.
func withProvider(envelope []byte, url string) ([]byte, error) {
	var e struct {
		Version int `json:"version"`
		Wraps   []struct {
			URL     string `json:"url"`
			Wrapped []byte `json:"wrapped"`
		} `json:"wraps"`
	}
	if err := json.Unmarshal(envelope, &e); err != nil {
		return nil, err
	}

	for i := range e.Wraps {
		e.Wraps[i].URL = url
	}
	return json.Marshal(e)
}
