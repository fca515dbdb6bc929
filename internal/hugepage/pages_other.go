//go:build !linux

package hugepage

// Advise does nothing, because systems other than Linux choose page sizes themselves.
func Await([]byte) {}

// Collapse does nothing, because systems other than Linux choose page sizes themselves.
func Make([]byte) {}
