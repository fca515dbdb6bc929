package hugepage

import "golang.org/x/sys/unix"

// Await has the kernel take large pages for a part of the memory from now on, as it fills.
func Await(part []byte) { _ = unix.Madvise(part, unix.MADV_HUGEPAGE) } // without, it has small ones

// Make makes the pages of a part of the memory large that is all in use. Pages that reach out of part stay as they
// are. It takes 0.7 ms a page, and 5 in a virtual machine whose host has to find the memory first. Kernels before
// 6.1 do it later, if at all.
func Make(part []byte) {
	if unix.Madvise(part, unix.MADV_COLLAPSE) != nil {
		Await(part)
	}
}
