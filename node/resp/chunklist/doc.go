// Package chunklist keeps a row of elements in records of bounded size, such that an end of it is
// changed at the same price however long it is.
//
// One record is the head: it has the first and the last elements, which were pushed lately, and says where the
// others are. The other elements stand in chunks, which are numbered in their order. A push changes the head
// alone, and makes a chunk once in [most] elements. A pop changes the head alone, too: it counts how many elements
// of a chunk are gone, and removes the chunk with its last one.
package chunklist
