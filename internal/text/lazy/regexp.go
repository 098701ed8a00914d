package lazy

import "regexp"

// Regexp is a regular expression that is compiled on first use. It has the common methods of
// [regexp.Regexp]; use Compiled for the others.
type Regexp struct{ get func() *regexp.Regexp }

// MustCompile is like [regexp.MustCompile], but compiles on first use. It is for package-level variables.
func MustCompile(pattern string) *Regexp { return &Regexp{Parse(regexp.MustCompile, pattern)} }

// Compiled returns the compiled expression.
func (r *Regexp) Compiled() *regexp.Regexp { return r.get() }

// Match calls [regexp.Regexp.Match].
func (r *Regexp) Match(b []byte) bool { return r.get().Match(b) }

// MatchString calls [regexp.Regexp.MatchString].
func (r *Regexp) MatchString(s string) bool { return r.get().MatchString(s) }

// FindStringSubmatch calls [regexp.Regexp.FindStringSubmatch].
func (r *Regexp) FindStringSubmatch(s string) []string { return r.get().FindStringSubmatch(s) }

// FindAllString calls [regexp.Regexp.FindAllString].
func (r *Regexp) FindAllString(s string, n int) []string { return r.get().FindAllString(s, n) }

// ReplaceAllString calls [regexp.Regexp.ReplaceAllString].
func (r *Regexp) ReplaceAllString(s, repl string) string { return r.get().ReplaceAllString(s, repl) }

// ReplaceAllStringFunc calls [regexp.Regexp.ReplaceAllStringFunc].
func (r *Regexp) ReplaceAllStringFunc(s string, repl func(string) string) string {
	return r.get().ReplaceAllStringFunc(s, repl)
}
