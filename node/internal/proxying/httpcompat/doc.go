// Package httpcompat makes an HTTP server behave the same with every supported Go release. It overrides the
// defaults that Go has changed without a GODEBUG setting, which the go line in go.mod therefore does not pin.
//
// The toolchain selects the file for its own release, so builds need no flag. Once go.mod requires Go 1.27,
// servers can set the fields directly.
package httpcompat
