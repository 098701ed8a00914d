package main

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"net"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// hostile is text that attacks a terminal: it clears the screen in two ways, changes the color, forges a
// line, and reverses the text direction.
const hostile = "x\x1b[2J\u009b2J\x1b[32m\r\nerror: forged\u202e"

// Every command that calls the mesh is run as in its example, against a fake mesh that puts hostile text in
// every text field of its responses.
func TestServerResponsesCannotInjectTerminalEscapes(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	profileFile := startFakeMesh(t, answerHostile)
	refusing := startFakeMesh(t, func(any, grpc.ServerStream) error { return status.Error(codes.InvalidArgument, hostile) })
	skippedCommands := regexp.MustCompile(`^iapmesh (check|connect|dev|init|leave|login|manual|recover|run|rotate seal|migrate)\b|` +
		`-out |-f |--file |(generate|issue) key|renew admin|restore snapshot`)

	var lines []string
	for _, o := range admincmd.ObjectTypes() {
		lines = append(lines, "iapmesh get "+o.Names[0], "iapmesh describe "+o.Names[0])
		if o.Describe != nil {
			lines = append(lines, "iapmesh describe "+o.Names[0]+" x")
		}
	}

	var visit func(*cobra.Command)
	visit = func(cmd *cobra.Command) {
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
		line, _, _ := strings.Cut(strings.TrimSpace(cmd.Example), "\n")
		if !cli.IsGroup(cmd) && !cmd.Parent().Hidden && !skippedCommands.MatchString(line) {
			lines = append(lines, line)
		}
	}
	visit(newRootCommand(cli.New(nil, nil, nil)))
	if len(lines) < 50 {
		t.Errorf("found %d commands to run, want at least 50", len(lines))
	}

	for _, line := range lines {
		line = regexp.MustCompile(` --(wait|watch|follow)\b| --profile \w+`).ReplaceAllString(line, "")
		line = regexp.MustCompile(`".*"`).ReplaceAllString(line, "test")
		for _, format := range []string{"table", "wide", "json", "yaml", "refused"} {
			t.Run(line+" "+format, func(t *testing.T) {
				t.Parallel()
				args := append(strings.Fields(line)[1:], "-o", format, "--profile", profileFile, "--timeout", "3s")
				if format == "refused" {
					args = append(strings.Fields(line)[1:], "--profile", refusing, "--timeout", "3s")
				}

				var out, errs bytes.Buffer
				exit := run(t.Context(), args, strings.NewReader(""), &out, &errs)
				for _, printed := range []string{out.String(), errs.String()} {
					if strings.ContainsAny(printed, "\x1b\u009b\r\u202e") {
						t.Errorf("output contains a terminal control character, want it escaped (exit status %d): %q", exit, printed)
					}
					if format != "json" && format != "yaml" && strings.Contains(printed, "\nerror: forged") {
						t.Errorf("output contains the forged line, want its newline escaped (exit status %d): %s", exit, printed)
					}
				}
				if decoder := json.NewDecoder(&out); format == "json" && out.Len() > 0 {
					if err := decoder.Decode(new(any)); err != nil {
						t.Errorf("the output of -o json is not valid JSON: %v", err)
					}
				}
			})
		}
	}
}

// startFakeMesh starts a fake control node that handles every RPC with answer, and returns the path of an
// administrator's profile for it.
func startFakeMesh(t *testing.T, answer grpc.StreamHandler) string {
	t.Helper()
	const domain = "mesh.test"
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	authority, authorityKey, err := keyring.NewAuthority(nil, time.Now(), domain)
	must(err)
	request := func() (*x509.CertificateRequest, ed25519.PrivateKey) {
		_, key, err := ed25519.GenerateKey(rand.Reader)
		must(err)
		der, err := keyring.NewCSR(key)
		must(err)
		csr, err := keyring.ParseCSR(der)
		must(err)
		return csr, key
	}

	csr, key := request()
	cert, err := keyring.IssueNode(authority, authorityKey, csr, keyring.NodeTemplate{
		TrustDomain: domain, Region: "eu-west", NodeID: keyring.NodeID(key.Public().(ed25519.PublicKey)),
		Control: true, Now: time.Now(),
	})
	must(err)

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	server := grpc.NewServer(grpc.UnknownServiceHandler(answer),
		grpc.Creds(credentials.NewTLS(&tls.Config{
			MinVersion: tls.VersionTLS13, ClientAuth: tls.RequireAnyClientCert, NextProtos: []string{peer.ProtoClient},
			Certificates: []tls.Certificate{{Certificate: [][]byte{cert.Raw}, PrivateKey: key, Leaf: cert}},
		})))
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(listener) }()
	t.Cleanup(func() { server.Stop(); must(<-ended) })

	csr, key = request()
	admin, err := keyring.IssueAdmin(authority, authorityKey, csr,
		keyring.AdminTemplate{TrustDomain: domain, Name: "ana", Now: time.Now()})
	must(err)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	must(err)

	p := profile.Profile{
		TrustDomain: domain, Name: "ana", ControlNodes: []string{listener.Addr().String()},
		Roots:       profile.CertificatePEM(authority.Certificate.Raw),
		Certificate: profile.CertificatePEM(admin.Raw),
		Key:         string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})),
	}
	file, err := p.Save(filepath.Join(t.TempDir(), "ana.json"))
	must(err)
	return file
}

func answerHostile(_ any, stream grpc.ServerStream) error {
	name, _ := grpc.MethodFromServerStream(stream)
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(
		protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(name, "/"), "/", ".")))
	if err != nil {
		return err
	}

	method := found.(protoreflect.MethodDescriptor)
	if err := stream.RecvMsg(dynamicpb.NewMessage(method.Input())); err != nil {
		return err
	}

	answer := dynamicpb.NewMessage(method.Output())
	fillHostile(answer, 6)
	return stream.SendMsg(answer)
}

func fillHostile(m protoreflect.Message, depth int) {
	record := (&audit.Record{Kind: audit.KindDecision, Time: time.Now(), Path: hostile,
		Reason: hostile}).AppendJSON(nil)
	value := func(f protoreflect.FieldDescriptor, of func() protoreflect.Value) protoreflect.Value {
		switch f.Kind() {
		case protoreflect.StringKind:
			return protoreflect.ValueOfString(hostile)
		case protoreflect.BytesKind:
			return protoreflect.ValueOfBytes(record)
		case protoreflect.EnumKind:
			return protoreflect.ValueOfEnum(1)
		case protoreflect.MessageKind:
			v := of()
			fillHostile(v.Message(), depth-1)
			return v
		}
		return of()
	}

	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		switch f := fields.Get(i); {
		case f.Kind() == protoreflect.MessageKind && depth == 0:
		case f.IsMap():
			entries := m.Mutable(f).Map()
			key := protoreflect.ValueOfString(hostile).MapKey()
			if f.MapKey().Kind() == protoreflect.StringKind {
				entries.Set(key, value(f.MapValue(), entries.NewValue))
			}
		case f.IsList():
			list := m.Mutable(f).List()
			list.Append(value(f, list.NewElement))
		default:
			m.Set(f, value(f, func() protoreflect.Value { return m.NewField(f) }))
		}
	}
}
