package acme

import (
	"context"
	"net"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/mholt/acmez/v3"
	"github.com/mholt/acmez/v3/acme"
	"github.com/miekg/dns"

	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// DNS configures how the leader writes the DNS records for DNS-01 challenges: either with RFC 2136 updates to
// Server, or by running Command. The zero value disables DNS-01.
type DNS struct {
	Server string `yaml:"server"` // host:port of the zone's primary name server
	// KeyName and Key are the name and the base64-encoded value of the TSIG key (hmac-sha256).
	KeyName string                `yaml:"key_name"`
	Key     credential.Credential `yaml:"key"`
	// Command is a program and its arguments. Three more arguments are appended: "present" or "cleanup", the
	// name of the TXT record, and its value. The program must exit only after all of the zone's name servers
	// reflect the change.
	Command []string `yaml:"command"`
}

// On reports whether DNS-01 is configured.
func (d DNS) On() bool { return d.Server != "" || len(d.Command) > 0 }

// Validate returns all errors in the configuration, with field as the prefix of their field paths.
func (d DNS) Validate(field string) []error {
	var errs []error
	switch {
	case !d.On():
		return nil
	case d.Server != "" && len(d.Command) > 0:
		errs = append(errs, diag.FieldError(field, ": set server or command, not both"))
	case d.Server != "":
		if _, _, err := net.SplitHostPort(d.Server); err != nil {
			errs = append(errs, diag.FieldError(field+".server", " %.80q: expected host:port", d.Server))
		}
		if d.KeyName == "" {
			errs = append(errs, diag.FieldError(field+".key_name", ": is required with server"))
		}
		errs = append(errs, d.Key.Validate(field+".key"))
		if d.Key.FD != 0 {
			errs = append(errs, diag.FieldError(field+".key.fd",
				": a file descriptor can be read only once: use file, env or credential"))
		}
	}
	return errs
}

// Timeouts and intervals for DNS challenges.
const (
	commandWithin = 10 * time.Minute
	queryWithin   = 10 * time.Second
	copiedWithin  = 2 * time.Minute // propagation to all of the zone's name servers
	askEach       = 2 * time.Second
	killGrace     = 5 * time.Second
)

// records is the acmez solver for DNS-01 challenges.
type records struct{ DNS }

var _ interface {
	acmez.Solver
	acmez.Waiter
} = records{}

// Present implements acmez.Solver.
func (d records) Present(ctx context.Context, c acme.Challenge) error {
	return d.change(ctx, "present", c)
}

// CleanUp implements acmez.Solver.
func (d records) CleanUp(ctx context.Context, c acme.Challenge) error {
	return d.change(ctx, "cleanup", c)
}

func (d records) change(ctx context.Context, action string, c acme.Challenge) error {
	name, value := c.DNS01TXTRecordName(), c.DNS01KeyAuthorization()
	if len(d.Command) > 0 {
		return d.run(ctx, action, name, value)
	}

	zone, err := d.zone(ctx, name)
	if err != nil {
		return err
	}
	key, err := d.Key.Read()
	if err != nil {
		return err
	}

	m, rr := new(dns.Msg).SetUpdate(zone), []dns.RR{txt(name, value)}
	if action == "present" {
		m.Insert(rr)
	} else {
		m.Remove(rr)
	}

	signer := strings.ToLower(dns.Fqdn(d.KeyName))
	m.SetTsig(signer, dns.HmacSHA256, 300, time.Now().Unix())
	client := &dns.Client{Net: "tcp", Timeout: queryWithin, TsigSecret: map[string]string{signer: key}}
	answer, _, err := client.ExchangeContext(ctx, m, d.Server)
	if err != nil {
		return fault.New(fault.Unavailable, "update %s at %s: %w", name, d.Server, err)
	}
	if answer.Rcode != dns.RcodeSuccess {
		return fault.New(fault.Denied, "update %s at %s: the server returned %s: check the TSIG key and the "+
			"zone's update policy", name, d.Server, dns.RcodeToString[answer.Rcode])
	}
	return nil
}

func txt(name, value string) *dns.TXT {
	return &dns.TXT{Hdr: dns.RR_Header{Name: dns.Fqdn(name), Rrtype: dns.TypeTXT, Class: dns.ClassINET, Ttl: 60},
		Txt: []string{value}}
}

func ask(ctx context.Context, server, name string, kind uint16) (*dns.Msg, error) {
	client := &dns.Client{Net: "tcp", Timeout: queryWithin}
	answer, _, err := client.ExchangeContext(ctx, new(dns.Msg).SetQuestion(dns.Fqdn(name), kind), server)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "ask %s for %s: %w", server, name, err)
	}
	return answer, nil
}

// zone queries the server for the zone that contains name.
func (d records) zone(ctx context.Context, name string) (string, error) {
	answer, err := ask(ctx, d.Server, name, dns.TypeSOA)
	if err != nil {
		return "", err
	}
	for _, rr := range slices.Concat(answer.Answer, answer.Ns) {
		if soa, ok := rr.(*dns.SOA); ok {
			return soa.Hdr.Name, nil
		}
	}
	return "", fault.New(fault.Invalid, "%s has no zone for %s: set control.dns_challenge.server to the zone's "+
		"primary name server", d.Server, name)
}

// Wait implements acmez.Waiter. It waits until all of the zone's name servers have the record, because the CA
// may query any of them. After two minutes, it lets the CA try anyway.
func (d records) Wait(ctx context.Context, c acme.Challenge) error {
	if d.Server == "" {
		return nil
	}

	name, value := c.DNS01TXTRecordName(), c.DNS01KeyAuthorization()
	zone, err := d.zone(ctx, name)
	if err != nil {
		return err
	}
	servers, err := ask(ctx, d.Server, zone, dns.TypeNS)
	if err != nil {
		return err
	}

	waiting, cancel := context.WithTimeout(ctx, copiedWithin)
	defer cancel()
	tick := time.NewTicker(askEach)
	defer tick.Stop()
	for _, rr := range servers.Answer {
		ns, ok := rr.(*dns.NS)
		for ok && !hasTXT(waiting, net.JoinHostPort(ns.Ns, "53"), name, value) {
			if wait.For(waiting, tick.C) != nil {
				return ctx.Err()
			}
		}
	}
	return nil
}

func hasTXT(ctx context.Context, server, name, value string) bool {
	answer, err := ask(ctx, server, name, dns.TypeTXT)
	return err == nil && slices.ContainsFunc(answer.Answer, func(rr dns.RR) bool {
		t, ok := rr.(*dns.TXT)
		return ok && strings.Join(t.Txt, "") == value
	})
}

// run runs the configured command to create or delete a record.
func (d records) run(ctx context.Context, action, name, value string) error {
	ctx, cancel := context.WithTimeout(ctx, commandWithin)
	defer cancel()
	cmd := exec.CommandContext(ctx, d.Command[0], slices.Concat(d.Command[1:], []string{action, name, value})...)
	cmd.Dir = "/"
	system.KillWithChildren(cmd)
	cmd.WaitDelay = killGrace
	if err := cmd.Run(); err != nil {
		return fault.New(fault.Unavailable, "command %s %s %s: %w", d.Command[0], action, name, err)
	}
	return nil
}
