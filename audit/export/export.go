// Package export sends audit records to external receivers in the formats that they support. Package collect
// tracks which records a receiver has accepted and decides when to resend them.
package export

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/receiver"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// Config configures a destination to which an aggregator sends every record that it stores. Exactly one of
// File, Stdout, Syslog, OCSF and OTLP must be set.
type Config struct {
	Name   string `yaml:"name"`   // identifies the export, so that it can resume after a restart
	File   string `yaml:"file"`   // absolute path of a file to append JSON lines to
	Stdout bool   `yaml:"stdout"` // write JSON lines to standard output
	Syslog string `yaml:"syslog"` // host:port of a syslog-over-TLS receiver (RFC 5425)
	OCSF   string `yaml:"ocsf"`   // URL that accepts JSON arrays of OCSF events
	OTLP   string `yaml:"otlp"`   // URL that accepts OpenTelemetry logs as JSON; usually ends in /v1/logs

	// Content also exports data that only owners may read, such as command output. If false, the receiver gets
	// only a hash of that data.
	Content bool `yaml:"content"`

	// Token is an optional bearer token for the URL. It is reread for each batch.
	Token credential.Credential `yaml:"token"`
	TLS   TLS                   `yaml:"tls"`
}

// TLS configures how a receiver and the aggregator authenticate each other.
type TLS = receiver.TLS

// Validate reports all problems in the configuration. The argument is the path of c in the config file, and
// prefixes the field paths in the errors.
func (c *Config) Validate(field string) error {
	errs := []error{fault.About(names.Valid(field+".name", c.Name), diag.Field.Ref(field+".name"))}
	bad := func(name, format string, args ...any) {
		errs = append(errs, diag.FieldError(field+name, format, args...))
	}

	given := 0
	for _, set := range []bool{c.File != "", c.Stdout, c.Syslog != "", c.OCSF != "", c.OTLP != ""} {
		if set {
			given++
		}
	}
	if given != 1 {
		bad("", ": set exactly one of file, stdout, syslog, ocsf and otlp")
	}

	if c.File != "" && !filepath.IsAbs(c.File) {
		bad(".file", " %.80q: must be an absolute path", c.File)
	}
	if host, port, _ := net.SplitHostPort(c.Syslog); c.Syslog != "" && (host == "" || port == "") {
		bad(".syslog", " %.80q: must have the form host:port", c.Syslog)
	}
	for _, to := range []struct{ field, url string }{{".ocsf", c.OCSF}, {".otlp", c.OTLP}} {
		if to.url != "" {
			errs = append(errs, receiver.ValidURL(field+to.field, to.url))
		}
	}

	if c.Token != (credential.Credential{}) && c.OCSF == "" && c.OTLP == "" {
		bad(".token", ": applies only to ocsf and otlp")
	}
	if c.TLS != (TLS{}) && (c.File != "" || c.Stdout) {
		bad(".tls", ": applies only to syslog, ocsf and otlp")
	}

	errs = append(errs, receiver.ValidToken(field+".token", c.Token), c.TLS.Validate(field+".tls"))
	return errors.Join(errs...)
}

func (c *Config) transport() receiver.Transport {
	return receiver.Transport{Token: c.Token, TLS: c.TLS}
}

// Check returns an error if this machine lacks anything that a valid configuration needs, such as a writable
// directory. It does not send any records.
func (c *Config) Check(field string) error {
	if err := c.transport().Check(field); err != nil {
		return err
	}
	if c.File == "" {
		return nil
	}
	dir := filepath.Dir(c.File)
	if err := system.Writable(dir); err != nil {
		return diag.FieldError(field+".file",
			": the directory %s does not exist, or this user cannot write to it: %w", dir, err)
	}
	return nil
}

// Sender sends records to a receiver. It returns nil once the receiver has accepted all of them, or has
// dropped some that must not be resent.
type Sender func(context.Context, []collect.Entry) error

// New returns a Sender for c, which must be valid.
func New(c Config, stdout io.Writer, logger *slog.Logger) Sender {
	send := senderOf(c, stdout, logger)
	return func(ctx context.Context, entries []collect.Entry) error {
		entries = slices.Clone(entries)
		for i := range entries {
			if !c.Content || isFullText(&entries[i].Record) {
				entries[i].Record.Content = nil
			}
		}
		return send(ctx, entries)
	}
}

// isFullText reports whether the record's content is the unmasked text of a masked SQL statement, including
// its password. That content is never exported, even if Config.Content is set.
func isFullText(r *audit.Record) bool { return r.Detail[audit.DetailEvent] == "full_text" }

// senderOf returns the Sender for c's destination. The Sender does not filter record content.
func senderOf(c Config, stdout io.Writer, logger *slog.Logger) Sender {
	switch {
	case c.Stdout:
		return toStream(stdout)
	case c.Syslog != "":
		return toSyslog(c.Syslog, c.TLS)
	case c.OCSF != "":
		return toHTTP(endpoint{c.OCSF, c.transport()}, events, nil)
	case c.OTLP != "":
		return toHTTP(endpoint{c.OTLP, c.transport()}, logs, reportRejected(logger, c.Name))
	}
	return toFile(c.File)
}
