// Package confirm describes the findings that stop a change until its request confirms them.
//
// A confirmation is an object in ApplyRequest.confirm: "revision/1.42" for a revert, and otherwise the object
// that the finding is about, such as "route/shop-admin". It names what is at stake, so a script cannot
// confirm everything in advance. The leader decides which findings need a confirmation. Clients only show
// them, each with its own flag, checkbox or argument. See docs/decisions/0124.
package confirm

import (
	"errors"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ValueOf returns the value that confirms a finding.
func ValueOf(f *iapmeshv1.Finding) string {
	switch {
	case f.Revision != "":
		return diag.Revision.Ref(f.Revision)
	case len(f.Objects) > 0:
		return f.Objects[0]
	}
	return f.Code
}

// Missing returns the findings of a dry run whose confirmation the request lacks.
func Missing(findings finding.List) (missing finding.List) {
	for _, f := range findings {
		if f.Confirmation != "" {
			missing = append(missing, f)
		}
	}
	return missing
}

// Values returns the sorted values that confirm the result of [Missing].
func Values(missing finding.List) (values []string) {
	for _, f := range missing {
		values = append(values, f.Confirmation)
	}
	slices.Sort(values)
	return slices.Compact(values)
}

// Refusal returns the error for the result of [Missing], or nil if that is empty. The error has the given
// kind, and shows at most limit findings. Its objects are the missing values and the affected resources.
func Refusal(kind fault.Kind, missing finding.List, limit int) error {
	if len(missing) == 0 {
		return nil
	}

	var errs []error
	values, code := Values(missing), missing[0].Code
	if n := len(diag.Revision.Names(values)); n > 0 {
		code = diag.ErrorRevertRefused
		errs = append(errs, errors.New("the files would revert "+phrase.Count(n, "later change")))
	}

	for _, f := range missing[:min(len(missing), limit)] {
		errs = append(errs, fault.About(errors.New(f.Text), f.Objects...))
	}
	if len(missing) > limit {
		errs = append(errs, fmt.Errorf("and %d more", len(missing)-limit))
	}
	return fault.WithCode(fault.Wrap(kind, errors.Join(errs...)), code, values...)
}

// IsMissing reports whether err is a [Refusal].
func IsMissing(err error) bool {
	code := fault.CodeOf(err)
	return code == diag.ErrorRevertRefused || finding.Classify(code).Class == finding.Confirmed
}
