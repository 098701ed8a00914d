package seal

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"gocloud.dev/secrets"
	"gocloud.dev/secrets/localsecrets"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
)

const maxURL = 2048

// KeyFileURL is the URL of a key file.
func KeyFileURL(path string) string {
	if !filepath.IsAbs(path) {
		first, rest, _ := strings.Cut(filepath.ToSlash(path), "/")
		return "file://" + url.PathEscape(first) + (&url.URL{Path: "/" + rest}).EscapedPath()
	}
	return (&url.URL{Scheme: "file", Path: path}).String()
}

// shown is a key provider's URL as seal.json stores it and errors show it: one that carries the key itself is
// cut down to its scheme.
func shown(raw string) string {
	scheme, _, ok := strings.Cut(raw, "://")
	switch {
	case !ok || len(scheme) > 32:
		return "(no URL)"
	case scheme == localsecrets.Scheme:
		return scheme + "://"
	}
	if u, err := url.Parse(raw); err != nil || u.User != nil {
		return scheme + "://…" // openKeyProvider refuses it; what is in there may be a password
	}
	return raw
}

// local reports whether the key of a key provider is at hand, and no service holds it.
func local(raw string) bool {
	scheme, _, _ := strings.Cut(raw, "://")
	return scheme == keyFileScheme || scheme == localsecrets.Scheme
}

// ValidURL checks the form of a key provider's URL, and that its scheme is known; it asks nobody. It does not
// quote what might be a key.
func (d Directory) ValidURL(raw string) error {
	if len(raw) > maxURL {
		return fault.New(fault.Invalid, "seal URL: too long (%d bytes; the limit is %d)", len(raw), maxURL)
	}
	scheme, rest, isURL := strings.Cut(raw, "://")
	switch _, known := d.Openers[scheme]; {
	case scheme == localsecrets.Scheme && rest == "":
		return fault.New(fault.Invalid, "seal %s: the key is missing",
			shown(raw))
	case isURL && (local(raw) || known):
	default:
		return fault.New(fault.Invalid, "seal %s: unknown scheme: must be %s", shown(raw), d.schemes())
	}
	u, err := url.Parse(raw)
	switch {
	case err != nil:
		return fault.New(fault.Invalid, "seal %s: it is not a URL", shown(raw))
	case scheme == keyFileScheme:
		_, err = keyFilePath(d.Path, u)
		return err
	case scheme == localsecrets.Scheme:
		if _, err := localsecrets.Base64Key(u.Host); err != nil {
			return fault.New(fault.Invalid, "seal %s: must be 32 bytes in base64 (URL alphabet)", shown(raw))
		}
	case u.User != nil:
		return fault.New(fault.Invalid,
			"seal %s: must not contain a user or password: credentials come from the environment", shown(raw))
	case u.Host == "" && strings.Trim(u.Path, "/") == "":
		return fault.New(fault.Invalid, "seal %s: the name of the key is missing", shown(raw))
	}
	return nil
}

func (d Directory) schemes() string {
	text := keyFileScheme + "://"
	for _, name := range slices.Sorted(maps.Keys(d.Openers)) {
		text += ", " + name + "://"
	}
	return text + " or " + localsecrets.Scheme + "://"
}

// openKeyProvider opens the key provider that a URL names: file://<path of a key file, relative to the
// directory or absolute>, base64key://<key>, or what d.Openers know.
func (d Directory) openKeyProvider(ctx context.Context, raw string) (*secrets.Keeper, error) {
	if err := d.ValidURL(raw); err != nil {
		return nil, err
	}
	mux := new(secrets.URLMux) // its own: whatever a package registered by being imported is not asked
	mux.RegisterKeeper(keyFileScheme, keyFileOpener{d.Path, d.read})
	mux.RegisterKeeper(localsecrets.Scheme, &localsecrets.URLOpener{})
	for scheme, opener := range d.Openers {
		mux.RegisterKeeper(scheme, opener)
	}
	provider, err := mux.OpenKeeper(ctx, raw)
	if err != nil && !local(raw) {
		return nil, providerError(raw, "open the key provider", err)
	}
	if err != nil && !strings.HasPrefix(raw, keyFileScheme+":") {
		return nil, fault.New(fault.Invalid, "seal %s: must be 32 bytes in base64 (URL alphabet)", shown(raw))
	}
	return provider, err
}

const keyFileScheme = "file"

// keyFileOpener opens file:// URLs for gocloud.dev/secrets: a file of 32 random bytes that nobody else can
// read.
type keyFileOpener struct {
	dir  string
	read map[string][keySize]byte
}

// OpenKeeperURL implements secrets.KeeperURLOpener.
func (o keyFileOpener) OpenKeeperURL(_ context.Context, u *url.URL) (*secrets.Keeper, error) {
	path, err := keyFilePath(o.dir, u)
	if err != nil {
		return nil, err
	}
	key, ok := o.read[path]
	if !ok {
		if key, err = readKeyFile(path); err != nil {
			return nil, err
		}
	}
	if o.read != nil {
		o.read[path] = key
	}
	return localsecrets.NewKeeper(key), nil
}

func keyFilePath(dir string, u *url.URL) (string, error) {
	path := u.Host + u.Path
	if path == "" || u.RawQuery != "" || u.Fragment != "" || u.User != nil || u.Port() != "" {
		return "", fault.New(fault.Invalid, "seal file://: must be file:// followed only by a path")
	}
	path = filepath.FromSlash(path)
	if !filepath.IsAbs(path) {
		path = filepath.Join(dir, path)
	}
	return path, nil
}

func readKeyFile(path string) (key [keySize]byte, err error) {
	f, err := os.Open(path)
	if err != nil {
		if errors.Is(err, fs.ErrNotExist) {
			return key, fault.New(fault.NotFound, "seal key file %s: the file does not exist", path)
		}
		return key, fault.New(fault.Internal, "seal key file: %w", err)
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return key, fault.New(fault.Internal, "seal key file: %w", err)
	}
	switch mode := info.Mode(); {
	case !mode.IsRegular():
		return key, fault.New(fault.Invalid, "seal key file %s: it is not a regular file", path)
	case credential.OpenToOthers(path, info):
		return key, fault.New(fault.Invalid, "seal key file %s: other users have access to it (mode %#o): run "+
			"chmod 600 on it", path, mode.Perm())
	case info.Size() != keySize:
		return key, fault.New(fault.Invalid, "seal key file %s: it has %d bytes, expected %d", path, info.Size(),
			keySize)
	}
	if _, err := io.ReadFull(f, key[:]); err != nil {
		return key, fault.New(fault.Internal, "seal key file %s: %w", path, err)
	}
	return key, nil
}

// ensureKeyFile makes the key file that a file:// URL names, mode 0600, unless it is there.
func ensureKeyFile(dir, raw string) error {
	u, err := url.Parse(raw)
	if err != nil {
		return fault.New(fault.Invalid, "seal %s: it is not a URL", shown(raw))
	}
	path, err := keyFilePath(dir, u)
	if err != nil {
		return err
	}
	_, err = makeKeyFile(path)
	return err
}

// makeKeyFile makes a key file, unless there is one.
func makeKeyFile(path string) (made bool, err error) {
	key := derive.Random(keySize)
	switch err := writeNew(path, key); {
	case errors.Is(err, fs.ErrExist):
		return false, nil
	case err != nil:
		return false, fault.New(fault.Internal, "seal key file: %w", err)
	}
	return true, nil
}

// writeNew writes a whole file, mode 0600, durably, or fails with fs.ErrExist; a crash leaves all of it or
// nothing.
func writeNew(path string, content []byte) error {
	return write(path, content, (*atomicfile.File).Place)
}

// replaceFile is writeNew for a file that may be there: a crash leaves the old one or the new one.
func replaceFile(path string, content []byte) error {
	if err := write(path, content, (*atomicfile.File).Replace); err != nil {
		return fault.New(fault.Internal, "write %s: %w", path, err)
	}
	return nil
}

func write(path string, content []byte, place func(*atomicfile.File) error) error {
	f, err := atomicfile.Create(path)
	if err != nil {
		return err
	}
	defer f.Discard()
	if _, err := f.Write(content); err != nil {
		return err
	}
	if err := keepOwner(f.File, path); err != nil {
		return err
	}
	return place(f)
}

// keepOwner gives a file that root writes to whom the file in its place belongs, or else the directory: the
// node's user reads it next.
func keepOwner(f *os.File, path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	info, err := os.Stat(path)
	if err != nil {
		if info, err = os.Stat(filepath.Dir(path)); err != nil {
			return err
		}
	}
	uid, gid, ok := system.Owner(info)
	if !ok {
		return nil
	}
	return f.Chown(uid, gid)
}
