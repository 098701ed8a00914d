package seal

import (
	"context"
	"errors"
	"fmt"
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
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/system"
)

const maxURL = 2048

// KeyFileURL returns the file:// URL for the key file at path.
func KeyFileURL(path string) string {
	if !filepath.IsAbs(path) {
		first, rest, _ := strings.Cut(filepath.ToSlash(path), "/")
		return "file://" + url.PathEscape(first) + (&url.URL{Path: "/" + rest}).EscapedPath()
	}
	return (&url.URL{Scheme: "file", Path: path}).String()
}

// redactURL returns a key provider's URL in the form used in seal.json and error messages. A URL that
// contains the key itself is reduced to its scheme.
func redactURL(raw string) string {
	scheme, _, ok := strings.Cut(raw, "://")
	switch {
	case !ok || len(scheme) > 32:
		return "(no URL)"
	case scheme == localsecrets.Scheme:
		return scheme + "://"
	}
	if u, err := url.Parse(raw); err != nil || u.User != nil {
		// Hide the rest, because it may contain a password. openKeyProvider rejects such URLs.
		return scheme + "://…"
	}
	return raw
}

// isLocal reports whether the key provider uses a local key rather than a remote service.
func isLocal(raw string) bool {
	scheme, _, _ := strings.Cut(raw, "://")
	return scheme == keyFileScheme || scheme == localsecrets.Scheme
}

// ValidURL checks that a key provider's URL is well formed and has a known scheme, without contacting the
// provider. Its errors never include anything that might be a key.
func (d Directory) ValidURL(raw string) error {
	if len(raw) > maxURL {
		return fault.New(fault.Invalid, "seal URL: too long (%d bytes; the limit is %d)", len(raw), maxURL)
	}

	scheme, rest, isURL := strings.Cut(raw, "://")
	switch _, known := d.Openers[scheme]; {
	case scheme == localsecrets.Scheme && rest == "":
		return fault.New(fault.Invalid, "seal %s: the key is missing",
			redactURL(raw))
	case isURL && (isLocal(raw) || known):
	default:
		return fault.New(fault.Invalid, "seal %s: unknown scheme: must be %s", redactURL(raw), d.schemes())
	}

	u, err := url.Parse(raw)
	switch {
	case err != nil:
		return fault.New(fault.Invalid, "seal %s: it is not a URL", redactURL(raw))
	case scheme == keyFileScheme:
		path, err := keyFilePath(d.Path, u)
		if err != nil {
			return err
		}
		if err := secretpath.CheckName(rest, path); err != nil {
			return fmt.Errorf("seal file://: %w", err)
		}
	case scheme == localsecrets.Scheme:
		if _, err := localsecrets.Base64Key(u.Host); err != nil {
			return fault.New(fault.Invalid, "seal %s: must be 32 bytes in base64 (URL alphabet)", redactURL(raw))
		}
	case u.User != nil:
		return fault.New(fault.Invalid,
			"seal %s: must not contain a user or password: credentials come from the environment", redactURL(raw))
	case u.Host == "" && strings.Trim(u.Path, "/") == "":
		return fault.New(fault.Invalid, "seal %s: the name of the key is missing", redactURL(raw))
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

// openKeyProvider opens the key provider for a URL. It supports base64key://<key>, the schemes in d.Openers,
// and file://<path>, where the key file's path is absolute or relative to the data directory.
func (d Directory) openKeyProvider(ctx context.Context, raw string) (*secrets.Keeper, error) {
	if err := d.ValidURL(raw); err != nil {
		return nil, err
	}
	// Use a private mux to ignore drivers that register themselves globally on import.
	mux := new(secrets.URLMux)
	mux.RegisterKeeper(keyFileScheme, keyFileOpener{d.Path, d.keyCache})
	mux.RegisterKeeper(localsecrets.Scheme, &localsecrets.URLOpener{})
	for scheme, opener := range d.Openers {
		mux.RegisterKeeper(scheme, opener)
	}
	provider, err := mux.OpenKeeper(ctx, raw)
	if err != nil && !isLocal(raw) {
		return nil, providerError(raw, "open the key provider", err)
	}
	if err != nil && !strings.HasPrefix(raw, keyFileScheme+":") {
		return nil, fault.New(fault.Invalid, "seal %s: must be 32 bytes in base64 (URL alphabet)", redactURL(raw))
	}
	return provider, err
}

const keyFileScheme = "file"

// keyFileOpener opens file:// URLs for gocloud.dev/secrets. A key file holds 32 random bytes and must not be
// accessible to other users.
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

// ensureKeyFile creates the key file for a file:// URL with mode 0600, unless it already exists.
func ensureKeyFile(dir, raw string) error {
	u, err := url.Parse(raw)
	if err != nil {
		return fault.New(fault.Invalid, "seal %s: it is not a URL", redactURL(raw))
	}
	path, err := keyFilePath(dir, u)
	if err != nil {
		return err
	}
	_, err = makeKeyFile(path)
	return err
}

// makeKeyFile creates a random key file unless one already exists, and reports whether it did.
func makeKeyFile(path string) (created bool, err error) {
	key := derive.Random(keySize)
	switch err := writeNew(path, key); {
	case errors.Is(err, fs.ErrExist):
		return false, nil
	case err != nil:
		return false, fault.New(fault.Internal, "seal key file: %w", err)
	}
	return true, nil
}

// writeNew atomically and durably creates a file with mode 0600. It fails with fs.ErrExist if the file
// already exists.
func writeNew(path string, content []byte) error {
	return write(path, content, (*atomicfile.File).Place)
}

// replaceFile is like writeNew, but replaces an existing file. After a crash, either the old or the new file
// is intact.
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

// keepOwner makes a file written by root readable by the node's user. It gives f the owner of the existing
// file at path, or of the parent directory if there is no such file.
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
