package console

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/transcript"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxTranscript  = 512 << 10 // bytes of text on a page
	downloadWithin = 10 * time.Minute
)

var errPageFull = errors.New("the page is full")

type recordingPage struct {
	Text  string
	Notes []string
	Links []cell
}

func recordingLink(request string) string {
	return "/requests/" + url.PathEscape(request) + "/recording"
}

// readRecording is the only way by which the console gets content. Aggregators trust this node, and do not
// learn the session: so the role is checked here, and the reading is recorded here.
func (v *visit) readRecording(
	within time.Duration, each func(*transcript.Piece) error,
) (*transcript.Result, error) {
	who := cmp.Or(v.session.Email, v.session.Subject)
	if err := v.session.Role.Require(keyring.Owner, who, "read recording"); err != nil {
		return nil, err
	}
	req := &iapmeshv1.ReadRecordingRequest{RequestId: v.r.PathValue("request")}
	by := audit.Actor{Subject: v.session.Subject, Email: v.session.Email, SessionID: v.session.ID}
	record := collect.RecordOfReading(by, req.RequestId, v.cfg.Now())
	if err := v.cfg.AuditLog.Record(v.r.Context(), record); err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}
	var sources []transcript.Source
	for _, n := range v.view.Keyring.NodesByRegion() {
		if n.State != keyring.NodeActive || !n.HasRole(keyring.RoleAggregator) {
			continue
		}
		conn, err := v.cfg.Aggregator(n)
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		sources = append(sources,
			transcript.Source{Name: n.Name, Client: iapmeshv1.NewRecordingServiceClient(conn)})
	}
	ctx, cancel := context.WithTimeout(v.r.Context(), within)
	defer cancel()
	return transcript.Read(ctx, sources, req, each)
}

func (v *visit) recording() (*screen, error) {
	var text strings.Builder
	var first *audit.Record
	out := transcript.NewText(&text)
	result, err := v.readRecording(searchWithin, func(p *transcript.Piece) error {
		if first = cmp.Or(first, &p.Record); text.Len() >= maxTranscript {
			return errPageFull
		}
		return out.Add(p)
	})
	var data recordingPage
	switch {
	case errors.Is(err, errPageFull):
		data.Notes = []string{"This page has only the beginning. The file has the whole recording."}
	case err != nil:
		return nil, err
	}
	for _, note := range result.Notes {
		data.Notes = append(data.Notes, printable(note))
	}
	if err := out.Finish(nil); err != nil {
		return nil, err
	}
	id := first.RequestID
	data.Text, data.Links = text.String(), []cell{
		{Text: "Download the file for asciinema", Link: recordingLink(id) + ".cast"},
		{Text: "Why this request was allowed", Link: "/requests/" + url.PathEscape(id)},
	}
	who := cmp.Or(first.Actor.Email, first.Actor.Subject, "somebody who was not signed in")
	return &screen{Section: "Audit", Title: "Recording", Data: data,
		Heading: printable("Recording of " + clip(who) + " at " + clip(first.Route)),
		Lead: "It began " + exactly(first.Time, v.cfg.Now()) + ". Control characters are shown as text, such as " +
			`\x1b.`,
		Command: "iapmesh audit recording " + argument(id)}, nil
}

// downloadRecording streams asciicast. What is missing is said in the file.
func (v *visit) downloadRecording() {
	buffered := bufio.NewWriter(v.w)
	out, begun := transcript.NewCast(buffered), false
	result, err := v.readRecording(downloadWithin, func(p *transcript.Piece) error {
		if h := v.w.Header(); !begun {
			h.Set("Content-Type", "application/x-asciicast")
			h.Set("Content-Disposition", `attachment; filename="recording.cast"`)
			h.Set("X-Content-Type-Options", "nosniff")
			h.Set("Cross-Origin-Resource-Policy", "same-origin")
			h.Set("Cache-Control", "no-store")
		}
		begun = true
		return out.Add(p)
	})
	if !begun {
		v.fail(err)
	} else if err == nil && out.Finish(result.Notes) == nil { // an error is that of the browser's connection
		_ = buffered.Flush()
	}
}
