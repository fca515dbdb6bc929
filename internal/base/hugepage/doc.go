// Package hugepage asks Linux to back memory with transparent huge pages, on systems that enable them only on
// request. With small pages, random access to a large region of memory causes a TLB miss almost every time.
package hugepage

// Size is the size of a huge page in bytes, on all processors on which Go supports Linux.
const Size = 2 << 20
