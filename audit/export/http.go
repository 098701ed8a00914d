package export

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/receiver"
)

// endpoint is an HTTP receiver that accepts JSON in POST requests. Any 2xx status means that it has accepted
// the batch.
type endpoint struct {
	url       string
	transport receiver.Transport
}

// reply is a receiver's response to a batch.
type reply struct {
	status  int
	body    []byte
	request *http.Request // the request as sent, including its token
	sent    []collect.Entry
}

// explain makes text from the response safe to log.
func (a *reply) explain(text string) string { return explanation(text, a.request, a.sent) }

// summary returns the status, followed by the receiver's explanation if it gave one.
func (a *reply) summary() string {
	status := fmt.Sprintf("%d %s", a.status, http.StatusText(a.status))
	if why := a.explain(string(a.body)); why != "" {
		return status + ": " + why
	}
	return status
}

// toHTTP returns a Sender that posts each batch to an endpoint. If accepted is not nil, it is called to
// inspect each successful response.
func toHTTP(
	to endpoint, encode func([]collect.Entry) ([]byte, error), accepted func(context.Context, *reply) error,
) Sender {
	return func(ctx context.Context, entries []collect.Entry) error {
		body, err := encode(entries)
		if err != nil {
			return fault.New(fault.Internal, "encode records: %w", err)
		}

		a, err := to.post(ctx, body)
		if err != nil {
			return err
		}
		a.sent = entries

		switch {
		case a.status == http.StatusBadRequest || a.status == http.StatusRequestEntityTooLarge ||
			a.status == http.StatusUnprocessableEntity:
			return fault.New(fault.Unavailable, "%w: %s", collect.ErrRefused, a.summary())
		case a.status < 200 || a.status > 299:
			return fault.New(fault.Unavailable, "the receiver responded with %s", a.summary())
		case accepted != nil:
			return accepted(ctx, a)
		}
		return nil
	}
}

func (to *endpoint) post(ctx context.Context, body []byte) (*reply, error) {
	client := http.Client{Transport: to.transport, Timeout: sendTimeout, CheckRedirect: receiver.NoRedirect}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, to.url, bytes.NewReader(body))
	if err != nil {
		return nil, fault.New(fault.Invalid, "the receiver's URL is invalid")
	}
	r.Header.Set("Content-Type", "application/json")

	response, err := client.Do(r)
	if err == nil {
		defer response.Body.Close()
		a := &reply{status: response.StatusCode, request: response.Request}
		if a.body, err = io.ReadAll(io.LimitReader(response.Body, 64<<10)); err == nil {
			return a, nil
		}
	}
	return nil, fault.New(fault.Unavailable, "send to %s: %w", r.URL.Host, fetch.WithoutAddress(err))
}
