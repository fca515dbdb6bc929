package hugepage

import "golang.org/x/sys/unix"

// Advise asks the kernel to use huge pages for region as its pages are first touched.
func Advise(region []byte) { _ = unix.Madvise(region, unix.MADV_HUGEPAGE) } // on failure, the region keeps small pages

// Collapse converts a region whose memory has already been touched to huge pages. It skips huge pages that
// would extend beyond the region. Converting one huge page takes 0.7 ms, or 5 ms in a virtual machine whose
// host must first allocate the memory. Kernels before 6.1 convert the region later, if at all.
func Collapse(region []byte) {
	if unix.Madvise(region, unix.MADV_COLLAPSE) != nil {
		Advise(region)
	}
}
