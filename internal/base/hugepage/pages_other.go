//go:build !linux

package hugepage

// Advise does nothing, because systems other than Linux choose page sizes themselves.
func Advise([]byte) {}

// Collapse does nothing, because systems other than Linux choose page sizes themselves.
func Collapse([]byte) {}
