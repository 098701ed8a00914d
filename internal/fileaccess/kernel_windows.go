package fileaccess

import "io/fs"

// kernelAllows is never called on Windows, where files have no numeric owner.
func kernelAllows(string, fs.FileMode) bool { return true }
