package compat

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// File is a type of configuration file.
type File string

// The types of configuration files.
const (
	NodeFile  File = "node.yaml"
	MeshFile  File = "mesh.yaml"
	TestsFile File = "policy tests"
)

// Field describes one or more configuration fields of release 0.1 that were renamed or removed in the same
// way.
type Field struct {
	File File
	Kind string // the document's kind, for MeshFile
	In   string // path of the enclosing mapping, as for strictyaml.Document.Find
	Old  string // space-separated old keys

	New   string // space-separated paths that receive the value, relative to In
	KeyTo string // a path whose value is set to the old field's name
	// Convert returns the new value, or "" to omit the new field. If Convert is nil, the value is copied
	// unchanged.
	Convert func(old string) (string, error)
	Note    string
	Instead string
}

const (
	conditions   = "countries countries_not device"
	noSuchInput  = "remove it: no node has this information, and no policy can ask for it"
	otherMethods = "ACL BIND CHECKIN CHECKOUT CONNECT COPY LABEL LINK LOCK MERGE MKACTIVITY MKCALENDAR MKCOL " +
		"MKREDIRECTREF MKWORKSPACE MOVE ORDERPATCH PROPFIND PROPPATCH QUERY REBIND REPORT SEARCH TRACE UNBIND " +
		"UNCHECKOUT UNLINK UNLOCK UPDATE UPDATEREDIRECTREF VERSION-CONTROL"
)

// Fields returns the renamed and removed configuration fields.
func Fields() []Field {
	return []Field{
		{File: NodeFile, In: "rotate[]", Old: "sink", New: "secret_store"},

		{File: MeshFile, Kind: "Settings", Old: "audience_key_rotation", New: "group_key_rotation"},
		// Setting only session.token would lengthen sessions, because tokens are renewed, unlike in 0.1.
		{File: MeshFile, Kind: "Settings", Old: "session_lifetime", New: "session.max session.token",
			Convert: lifetime},
		{File: MeshFile, Kind: "Route", Old: "preserve_host", New: "host", Convert: host,
			Note: `false is "host: upstream", and true is now the default`},
		{File: MeshFile, Kind: "Route", In: "allow[]", Old: conditions,
			Instead: "for managed devices, write devices; for networks, ips. Otherwise delete the whole item, " +
				"which never matched"},
		{File: MeshFile, Kind: "Route", In: "deny[]", Old: conditions,
			Instead: `delete only this key, which always matched (write "anyone: true" if no key is left); to deny ` +
				"some networks, use ips"},
		// This is not translated to tokens[].spiffe, which grants access that the old field did not.
		{File: MeshFile, Kind: "Service", Old: "spiffe",
			Instead: "delete it, or use tokens[].spiffe with keys_url, which lets the service call applications"},
		{File: MeshFile, Kind: "Service", Old: "region",
			Instead: `delete it; "iapmesh issue key --service --region" limits where a service may call`},

		{File: TestsFile, In: "users.*", Old: "suspended",
			Instead: `remove it; "iapmesh revoke user --block" keeps a user out`},
		{File: TestsFile, In: "tests[].request", Old: otherMethods, New: "url", KeyTo: "method",
			Note: `the method goes into "method"`},
		{File: TestsFile, In: "tests[].request", Old: "tcp",
			Instead: `use "iapmesh explain policy --url tcp://HOST:PORT"`},
		{File: TestsFile, In: "tests[].request", Old: "country directory_age mtls sni", Instead: noSuchInput},
		{File: TestsFile, In: "tests[].request", Old: "device",
			Instead: "remove it; for a managed device, write devices with the name of its DeviceAuthority"},
		{File: TestsFile, In: "never[]", Old: "country directory_age", Instead: noSuchInput},
	}
}

// lifetime converts session_lifetime. Zero becomes 1h, the default in release 0.1.
func lifetime(old string) (string, error) {
	d, err := time.ParseDuration(old)
	switch {
	case err != nil:
		return "", errors.New("must be a duration such as 30m")
	case d == 0:
		return "1h", nil
	}
	return old, nil
}

func host(preserve string) (string, error) {
	switch strings.ToLower(preserve) {
	case "true":
		return "", nil
	case "false":
		return "upstream", nil
	}
	return "", errors.New("must be true or false")
}

// Decode is like d.Decode, but also accepts fields of release 0.1. It modifies d by renaming those fields.
func Decode(file File, d strictyaml.Document, into any) error {
	var problems []error
	for _, row := range Fields() {
		for _, f := range row.find(file, d) {
			problems = append(problems, row.translate(f))
			f.Remove()
		}
	}
	return fault.Wrap(fault.Invalid, errors.Join(append(problems, fault.List(d.Decode(into))...)...))
}

func (row Field) find(file File, d strictyaml.Document) []strictyaml.Field {
	if row.File != file || row.Kind != "" && row.Kind != d.Text("kind") {
		return nil
	}
	return d.Find(row.In, strings.Fields(row.Old))
}

func (row Field) translate(f strictyaml.Field) error {
	if row.New == "" {
		return f.Problem("this field was removed: %s", row.Instead)
	}

	for path := range strings.FieldsSeq(row.New + " " + row.KeyTo) {
		if f.Has(path) {
			return f.Problem("%s has replaced this field, and is set too: keep only one of them", path)
		}
	}

	if row.KeyTo != "" {
		f.Add(row.KeyTo, f.Key)
	}
	for path := range strings.FieldsSeq(row.New) {
		if row.Convert == nil {
			f.CopyTo(path)
		} else if text, err := row.Convert(f.Text()); err != nil {
			return f.Problem("%v", err)
		} else if text != "" {
			f.Add(path, text)
		}
	}
	return nil
}

// Hints returns a deprecation hint for each still-supported 0.1 field that a file uses, with the location of
// its first use. The caller must limit the size of data.
func Hints(file File, name string, data []byte) (hints []string) {
	data, _ = usertext.Decode(data) // the file's real parser reports any errors
	rows := slices.DeleteFunc(Fields(), func(row Field) bool {
		return row.File != file || row.New == "" || !slices.ContainsFunc(strings.Fields(row.Old),
			func(key string) bool { return bytes.Contains(data, []byte(key)) })
	})
	if len(rows) == 0 {
		return nil // avoid parsing most files a second time
	}

	// The document limit is the largest that any file type allows.
	limits := strictyaml.Limits{File: len(data), Document: 1 << 20}
	hints = make([]string, len(rows))
	for d, err := range strictyaml.Documents(name, data, limits) {
		if err != nil {
			return nil
		}
		for i, row := range rows {
			if found := row.find(file, d); len(found) > 0 && hints[i] == "" {
				hint := Renamed(strings.ReplaceAll(row.New, " ", " and "), row.Note)
				hints[i] = found[0].Problem("%s", hint).Error()
			}
		}
	}

	return slices.DeleteFunc(hints, func(hint string) bool { return hint == "" })
}

// Renamed returns the part of a deprecation hint that follows the old name.
func Renamed(successor, note string) string {
	if note != "" {
		note = " (" + note + ")"
	}
	return "this is an old name; use " + successor + note
}
