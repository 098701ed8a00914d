package export

import (
	"bytes"
	"context"
	"io"
	"net/http"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/receiver"
)

// endpoint takes POST requests with JSON. Any status of 200 to 299 says that it has taken the batch.
type endpoint struct {
	url       string
	transport receiver.Transport
}

// toHTTP posts batches. accepted looks at the body of a good answer; nil: it says nothing.
func toHTTP(to endpoint, encode func([]collect.Entry) ([]byte, error), accepted func([]byte) error) Sender {
	return func(ctx context.Context, entries []collect.Entry) error {
		body, err := encode(entries)
		if err != nil {
			return fault.New(fault.Internal, "encode records: %w", err)
		}
		status, answer, err := to.post(ctx, body)
		switch {
		case err != nil:
			return err
		case status == http.StatusBadRequest || status == http.StatusRequestEntityTooLarge ||
			status == http.StatusUnprocessableEntity:
			return fault.New(fault.Unavailable, "%w: %d %s", collect.ErrRefused, status, http.StatusText(status))
		case status < 200 || status > 299:
			return fault.New(fault.Unavailable, "the receiver responded with %d %s", status, http.StatusText(status))
		case accepted != nil:
			return accepted(answer)
		}
		return nil
	}
}

func (to *endpoint) post(ctx context.Context, body []byte) (status int, answer []byte, err error) {
	client := http.Client{Transport: to.transport, Timeout: patience, CheckRedirect: receiver.NoRedirect}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, to.url, bytes.NewReader(body))
	if err != nil {
		return 0, nil, fault.New(fault.Invalid, "the receiver's URL is invalid")
	}
	r.Header.Set("Content-Type", "application/json")
	response, err := client.Do(r)
	if err == nil {
		defer response.Body.Close()
		if answer, err = io.ReadAll(io.LimitReader(response.Body, 64<<10)); err == nil {
			return response.StatusCode, answer, nil
		}
	}
	return 0, nil, fault.New(fault.Unavailable, "send to %s: %w", r.URL.Host, fetch.WithoutAddress(err))
}
