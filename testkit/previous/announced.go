package previous

// Announced lists the deliberate breaks since the previous release. It maps the text with which a check
// reports each break to a phrase of the break's upgrade step in CHANGELOG.md. Empty it after a release.
func Announced() map[string]string {
	return map[string]string{
		"iapmesh issue admin: --role is now required": "--role",

		"iapmesh dev: --without-feature is gone":         "`--without-feature`",
		"iapmesh init: --without-feature is gone":        "`--without-feature`",
		"iapmesh enable feature: the command is gone":    "`enable feature`",
		"iapmesh enable feature: argument 1 is gone":     "`enable feature`",
		"iapmesh enable feature: --reason is gone":       "`enable feature`",
		"iapmesh enable feature: --wait is gone":         "`enable feature`",
		"iapmesh enable feature: --wait-timeout is gone": "`enable feature`",
		"iapmesh enable feature: --yes is gone":          "`enable feature`",
	}
}
