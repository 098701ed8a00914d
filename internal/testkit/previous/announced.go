package previous

// Announced lists the deliberate breaks since the previous release. It maps the text with which a check
// reports each break to a phrase of the break's upgrade step in CHANGELOG.md. Empty it after a release.
func Announced() map[string]string {
	return map[string]string{
		"iapmesh issue admin: --role is now required": "--role",
	}
}
