package console

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/auditread/transcript"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/searchlog"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const downloadWithin = 10 * time.Minute

func recordingLink(request string) string {
	return "/requests/" + url.PathEscape(request) + "/recording"
}

func shortRequestID(id string) string { return id[:min(len(id), audit.ShortID)] }

// readRecording is the only way by which the console gets content. Aggregators trust this node, and do not
// learn the session: so the role is checked here, and the reading is recorded here.
func (v *visit) readRecording(
	within time.Duration, each func(*transcript.Piece) error,
) (*transcript.Result, error) {
	who := cmp.Or(v.session.Email, v.session.Subject)
	by := audit.Actor{Subject: v.session.Subject, Email: v.session.Email, SessionID: v.session.ID}
	req := &iapmeshv1.ReadRecordingRequest{RequestId: strings.ToLower(v.r.PathValue("request"))}
	if err := v.session.Role.Require(keyring.Owner, who, "read recording"); err != nil {
		v.cfg.Refusals.Record(v.source(), searchlog.RefusedReading(by, req.RequestId, v.cfg.Now()))
		return nil, err
	}
	if err := collect.CheckRequestID(req.RequestId); err != nil {
		return nil, err
	}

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

	result, err := transcript.Read(ctx, sources, req, each)
	if result == nil { // nothing was found
		for _, silent := range v.silentProxies() {
			err = fmt.Errorf("%w. %s", err, silent)
		}
	}
	return result, err
}

// downloadRecording streams asciicast. What is missing is said in the file.
func (v *visit) downloadRecording() {
	buffered := bufio.NewWriter(v.w)
	out, begun := transcript.NewCast(buffered), false
	result, err := v.readRecording(downloadWithin, func(p *transcript.Piece) error {
		if h := v.w.Header(); !begun {
			name := strings.ToLower(shortRequestID(v.r.PathValue("request"))) // readRecording has checked it
			h.Set("Content-Type", "application/x-asciicast")
			h.Set("Content-Disposition", `attachment; filename="recording-`+name+`.cast"`)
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
