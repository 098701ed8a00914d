package seal

import (
	"bytes"
	"context"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"gocloud.dev/secrets"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// FileName is the name of the file in a data directory that holds the wrapped copies of its data key.
const FileName = "seal.json"

// MaxURLs is the maximum number of key providers for one data directory.
const MaxURLs = 8

const (
	maxFile = 64 << 10
	// maxFileWraps exceeds MaxURLs because seal.json holds both the old and the new wrapped keys during a
	// rotation.
	maxFileWraps   = 32
	maxFileWrapped = 4096 // bytes per wrapped key; a 16384-bit RSA key produces 2048
)

// file is the content of seal.json. Each entry in Wraps is the data key, encrypted by the key provider at
// that entry's URL.
type file struct {
	Version int        `json:"version"`
	Wraps   []fileWrap `json:"wraps"`
}

type fileWrap struct {
	URL     string `json:"url"`
	Wrapped []byte `json:"wrapped"`
}

// Directory describes a data directory and its key providers.
type Directory struct {
	Path string
	// URLs lists the key providers in the node's configuration. A provider whose URL contains the key itself
	// must be listed here, because seal.json does not store the key.
	URLs []string
	// Openers maps URL schemes to key provider openers. The file:// and base64key:// schemes are built in.
	Openers map[string]secrets.KeeperURLOpener

	keyCache map[string][keySize]byte // cached key files by path; nil disables caching
	step     func(name string)        // test hook for interrupting a rotation; may be nil
}

// Create is shorthand for Directory.Create with only the built-in key providers.
func Create(ctx context.Context, dir string, urls []string) (*Sealer, error) {
	return Directory{Path: dir, URLs: urls}.Create(ctx)
}

// Open is shorthand for Directory.Open with only the built-in key providers.
func Open(ctx context.Context, dir string, urls []string) (*Sealer, error) {
	return Directory{Path: dir, URLs: urls}.Open(ctx)
}

// Create generates a data key for the directory, wraps it with each key provider and writes seal.json. Any
// one of the providers can later unseal the directory. If a file:// URL refers to a missing key file, Create
// generates that file. It returns Conflict if the directory is already sealed, and Unavailable if a key
// provider is unreachable.
func (d Directory) Create(ctx context.Context) (*Sealer, error) {
	path := filepath.Join(d.Path, FileName)
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		return nil, alreadySealed(path, err)
	}
	f, key, err := d.newKey(ctx)
	if err != nil {
		return nil, err
	}
	content, err := f.encode()
	if err != nil {
		return nil, err
	}
	if err := writeNew(path, content); err != nil {
		return nil, alreadySealed(path, err)
	}
	return newSealer(key, f.Wraps[0].URL)
}

// newKey generates a data key and wraps it with each key provider.
func (d Directory) newKey(ctx context.Context) (f file, key []byte, err error) {
	if len(d.URLs) == 0 || len(d.URLs) > MaxURLs {
		return f, nil, fault.New(fault.Invalid, "seal: got %d URLs, expected 1 to %d", len(d.URLs), MaxURLs)
	}

	key = derive.Random(keySize)
	f.Version = 1
	for _, raw := range d.URLs {
		if strings.HasPrefix(raw, keyFileScheme+"://") {
			if err := ensureKeyFile(d.Path, raw); err != nil {
				return f, nil, err
			}
		}
		wrapped, err := d.wrap(ctx, raw, key)
		if err != nil {
			return f, nil, err
		}
		f.Wraps = append(f.Wraps, fileWrap{URL: redactURL(raw), Wrapped: wrapped})
	}
	return f, key, nil
}

func alreadySealed(path string, err error) error {
	if err == nil || errors.Is(err, fs.ErrExist) {
		return fault.New(fault.Conflict, "seal %s: the file already exists", path)
	}
	return fault.New(fault.Internal, "seal: %w", err)
}

// Open unseals a directory that was sealed by Create, using the first key provider that works. It returns
// NotFound if the directory is not sealed. If every provider fails, the error describes each failure, and is
// Unavailable if a retry might succeed or Invalid otherwise.
func (d Directory) Open(ctx context.Context) (*Sealer, error) {
	f, err := readFile(d.Path)
	for err == nil {
		key, url, problems := d.open(ctx, f)
		if key != nil {
			return newSealer(key, url)
		}
		// A concurrent rotation may have changed seal.json and the key files between the two reads. Retry if so.
		before := f
		if f, err = readFile(d.Path); err == nil && before.equal(f) {
			return nil, d.unsealError(problems)
		}
	}
	return nil, err
}

// open returns the data key and the URL of the key provider that unwrapped it. If every provider fails, it
// returns their errors.
func (d Directory) open(ctx context.Context, f file) (key []byte, url string, problems []error) {
	// While a rotation replaces a key file, seal.json holds wraps for both the old and the new key. Reading
	// each key file only once guarantees that one of those wraps matches.
	d.keyCache = map[string][keySize]byte{}
	for _, w := range d.locate(ctx, f).Wraps {
		key, err := d.unwrap(ctx, w)
		if err == nil {
			return key, w.URL, nil
		}
		problems = append(problems, err)
	}
	return nil, "", problems
}

func (d Directory) unsealError(problems []error) error {
	kind := fault.Invalid
	if slices.ContainsFunc(problems, func(err error) bool { return fault.Is(err, fault.Unavailable) }) {
		kind = fault.Unavailable
	}
	return fault.New(kind, "open data directory %s: none of the key providers can unseal it: %w", d.Path,
		errors.Join(problems...))
}

// unwrap decrypts w. Stored URLs are redacted, so it tries each configured URL that redacts to w.URL, or
// w.URL itself if there is none.
func (d Directory) unwrap(ctx context.Context, w fileWrap) ([]byte, error) {
	candidates := slices.DeleteFunc(slices.Clone(d.URLs), func(u string) bool { return redactURL(u) != w.URL })
	if len(candidates) == 0 {
		candidates = []string{w.URL}
	}
	var problems []error
	for _, raw := range candidates {
		key, err := d.unwrapBy(ctx, raw, w.Wrapped)
		if err == nil {
			return key, nil
		}
		problems = append(problems, err)
	}
	if len(problems) == 1 {
		return nil, problems[0]
	}
	return nil, errors.Join(problems...)
}

func readFile(dir string) (file, error) {
	path := filepath.Join(dir, FileName)
	h, err := os.Open(path)
	if err != nil {
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return file{}, fault.New(fault.NotFound, "seal %s: the file does not exist", path)
		case errors.Is(err, fs.ErrPermission):
			return file{}, fault.New(fault.Denied, "seal: %w", err)
		}
		return file{}, fault.New(fault.Internal, "seal: %w", err)
	}
	defer h.Close()

	content, err := io.ReadAll(io.LimitReader(h, maxFile+1))
	if err != nil {
		return file{}, fault.New(fault.Internal, "seal %s: %w", path, err)
	}

	f, err := parseFile(content)
	if err != nil {
		return file{}, fault.New(fault.Invalid, "seal %s: %w", path, err)
	}
	return f, nil
}

func parseFile(content []byte) (file, error) {
	if len(content) > maxFile {
		return file{}, fault.New(fault.Invalid, "it has more than %d bytes", maxFile)
	}

	var f file
	d := json.NewDecoder(bytes.NewReader(content))
	d.DisallowUnknownFields()
	if err := d.Decode(&f); err != nil {
		return file{}, err
	}
	if _, err := d.Token(); err != io.EOF {
		return file{}, fault.New(fault.Invalid, "unexpected text after the JSON object")
	}

	switch {
	case f.Version != 1:
		return file{}, fault.New(fault.Invalid, "unknown version %d", f.Version)
	case len(f.Wraps) == 0 || len(f.Wraps) > maxFileWraps:
		return file{}, fault.New(fault.Invalid, "it has %d wraps, expected 1 to %d", len(f.Wraps), maxFileWraps)
	}
	for i, w := range f.Wraps {
		switch {
		case len(w.URL) > maxURL || !strings.Contains(w.URL, "://"):
			return file{}, fault.New(fault.Invalid, "wraps[%d]: url: must be a URL of at most %d bytes", i, maxURL)
		case len(w.Wrapped) == 0 || len(w.Wrapped) > maxFileWrapped:
			return file{}, fault.New(fault.Invalid, "wraps[%d]: wrapped: it has %d bytes, expected 1 to %d", i,
				len(w.Wrapped),
				maxFileWrapped)
		}
	}
	return f, nil
}

// encode serializes f. It fails if parseFile would reject the result.
func (f file) encode() ([]byte, error) {
	content, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		return nil, fault.New(fault.Internal, "seal: %w", err)
	}
	if _, err := parseFile(content); err != nil {
		return nil, fault.New(fault.Exhausted, "seal: the new %s cannot be read back: %w", FileName, err)
	}
	return append(content, '\n'), nil
}

func (f file) equal(other file) bool {
	return slices.EqualFunc(f.Wraps, other.Wraps,
		func(a, b fileWrap) bool { return a.URL == b.URL && bytes.Equal(a.Wrapped, b.Wrapped) })
}

func (d Directory) wrap(ctx context.Context, raw string, key []byte) ([]byte, error) {
	provider, err := d.openKeyProvider(ctx, raw)
	if err != nil {
		return nil, err
	}
	defer provider.Close()
	wrapped, err := provider.Encrypt(ctx, key)
	if err != nil {
		return nil, providerError(raw, "wrap the data key", err)
	}
	if len(wrapped) == 0 || len(wrapped) > maxFileWrapped {
		return nil, fault.New(fault.Internal, "seal %s: the encrypted data key has %d bytes, expected 1 to %d",
			redactURL(raw), len(wrapped),
			maxFileWrapped)
	}
	return wrapped, nil
}

func (d Directory) unwrapBy(ctx context.Context, raw string, wrapped []byte) ([]byte, error) {
	provider, err := d.openKeyProvider(ctx, raw)
	if err != nil {
		return nil, err
	}
	defer provider.Close()
	key, err := provider.Decrypt(ctx, wrapped)
	if err != nil {
		return nil, providerError(raw, "unwrap the data key", err)
	}
	if len(key) != keySize {
		return nil, fault.New(fault.Internal, "seal %s: the data key has %d bytes, expected %d", redactURL(raw),
			len(key),
			keySize)
	}
	return key, nil
}

var errWrongKey = errors.New("it was encrypted with a different key")

// providerError assigns a fault kind to a key provider's error. A failure with a local key is permanent, so
// it is Invalid. For a remote service, the error keeps its own kind.
func providerError(raw, what string, err error) error {
	if isLocal(raw) {
		return fault.New(fault.Invalid, "seal %s: %s: %w", redactURL(raw), what, errWrongKey)
	}
	if f, ok := errors.AsType[*fault.Error](err); ok { // strip the driver's wrapping
		err = f
	}
	return fault.New(fault.KindOf(err), "seal %s: %s: %w", redactURL(raw), what, err)
}

// verify checks that a newly wrapped key unwraps to the data key.
func (d Directory) verify(ctx context.Context, raw string, wrapped, key []byte) error {
	got, err := d.unwrapBy(ctx, raw, wrapped)
	if err != nil {
		return err
	}
	if subtle.ConstantTimeCompare(got, key) != 1 {
		return fault.New(fault.Internal, "seal %s: the key provider returned a different data key from the "+
			"one it wrapped",
			redactURL(raw))
	}
	return nil
}
