// Package cookies stores values in a browser that are too long for one cookie, such as the URL to return to
// after sign-in.
//
// Invariants. Each value is sent only to the one path that needs it, so other requests do not grow and
// applications never receive it. Other hosts in the domain can also set such cookies, so a return address is
// verified by its digest, and callers seal all other values.
//
// Callers must check whether an address is a safe redirect target.
package cookies

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/base64"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	partSize = 3800 // value bytes per cookie; browsers allow 4,096 including name and attributes
	maxParts = 3

	// MaxAddress is the maximum length in bytes of the path and query to return to after sign-in (RFC 9110
	// §4.1).
	MaxAddress = 8000

	addressName = "__Secure-iapmesh_address_"
	// addressLife is longer than a sign-in attempt, because an attempt restarts if the user is slow. The
	// cookies are not deleted after sign-in, because another tab may be waiting to return to the same address.
	addressLife = time.Hour
)

// Long is a value that is split across several cookies. The first cookie starts with the number of cookies.
type Long struct {
	Name string // the prefix of the cookie names, followed by each cookie's index
	Path string
}

// Write stores value, which must be base64url, in the cookies. It reports false if the value is too long.
func (c Long) Write(w http.ResponseWriter, value string, life time.Duration) (ok bool) {
	n := len(value)/partSize + 1
	if n > maxParts {
		return false
	}
	value = strconv.Itoa(n) + value
	for i := range n {
		c.set(w, i, value[i*partSize:min((i+1)*partSize, len(value))], int(life/time.Second))
	}
	return true
}

// Read returns the value, or "" if any of its cookies is missing.
func (c Long) Read(r *http.Request) string {
	value := ""
	for i := range maxParts {
		part, err := r.Cookie(c.Name + strconv.Itoa(i))
		if err != nil {
			break
		}
		value += part.Value
		if rest, whole := strings.CutPrefix(value, strconv.Itoa(i+1)); whole {
			return rest
		}
	}
	return ""
}

// Clear deletes the cookies.
func (c Long) Clear(w http.ResponseWriter) {
	for i := range maxParts {
		c.set(w, i, "", -1)
	}
}

func (c Long) set(w http.ResponseWriter, i int, value string, maxAge int) {
	http.SetCookie(w, &http.Cookie{Name: c.Name + strconv.Itoa(i), Value: value, Path: c.Path, MaxAge: maxAge,
		HttpOnly: true, Secure: true, SameSite: http.SameSiteLaxMode})
}

// AddressID returns the digest under which a browser stores a return address.
func AddressID(address string) string {
	sum := sha256.Sum256([]byte(address))
	return base64.RawURLEncoding.EncodeToString(sum[:16])
}

// IsAddressID reports whether id has the form of an AddressID.
func IsAddressID(id string) bool {
	raw, err := base64.RawURLEncoding.DecodeString(id)
	return err == nil && len(raw) == 16
}

// KeepAddress stores a return address of at most MaxAddress bytes in cookies. It returns the path at which
// KeptAddress can read it, which is prefix followed by the AddressID.
func KeepAddress(w http.ResponseWriter, prefix, address string) (path string) {
	var packed bytes.Buffer
	z, _ := flate.NewWriter(&packed, flate.DefaultCompression) // writes to memory cannot fail
	_, _ = io.WriteString(z, address)
	_ = z.Close()
	id := AddressID(address)
	c := Long{addressName + id, prefix + id}
	c.Write(w, base64.RawURLEncoding.EncodeToString(packed.Bytes()), addressLife)
	return prefix + id
}

// KeptAddress returns the stored return address for a request to a path returned by KeepAddress. It returns
// "" if the browser did not send the address.
func KeptAddress(r *http.Request) string {
	id := r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]
	packed := base64.NewDecoder(base64.RawURLEncoding, strings.NewReader(Long{Name: addressName + id}.Read(r)))
	address, err := io.ReadAll(io.LimitReader(flate.NewReader(packed), MaxAddress))
	if err != nil || AddressID(string(address)) != id {
		return ""
	}
	return string(address)
}
