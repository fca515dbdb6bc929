package merkle_test

import (
	"fmt"

	"github.com/starling-kv/starling/merkle"
)

// Two replicas find the leaf in which one of them has missed a write.
func ExampleTree_Diff() {
	id := merkle.ID{Partition: 0, NMax: 3}
	shared, missed := merkle.Added(id, 7, 0xcafe), merkle.Added(id, 42, 0xbeef) // a record's leaf and digest
	var a, b merkle.Tree
	a.Apply(shared)
	a.Apply(missed)
	b.Apply(shared)
	fmt.Printf("in sync: %t leaves to repair: %d\n", a.Root() == b.Root(), a.Diff(&b))

	b.Apply(missed)
	fmt.Printf("in sync: %t leaves to repair: %d\n", a.Root() == b.Root(), a.Diff(&b))
	// Output:
	// in sync: false leaves to repair: [42]
	// in sync: true leaves to repair: []
}
