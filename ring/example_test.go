package ring_test

import (
	"fmt"
	"log"

	"github.com/starling-kv/starling/ring"
)

// A fourth node joins, and takes over a quarter of the replicas.
func ExampleCompute() {
	const partitions, n = 64, 3
	members := []ring.Member{
		{ID: 1, Name: "a", Address: "a:7000", Weight: 1},
		{ID: 2, Name: "b", Address: "b:7000", Weight: 1},
		{ID: 3, Name: "c", Address: "c:7000", Weight: 1},
		{ID: 4, Name: "d", Address: "d:7000", Weight: 1},
	}
	before, err := ring.Compute(ring.ClusterID{1}, 1, members[:3], partitions, nil)
	if err != nil {
		log.Fatal(err)
	}
	after, err := ring.Compute(before.Cluster(), 2, members, partitions, before)
	if err != nil {
		log.Fatal(err)
	}
	for _, m := range members {
		fmt.Printf("%s: %d -> %d partitions\n", m.Name, before.Replicas(n)[m.ID], after.Replicas(n)[m.ID])
	}
	// Output:
	// a: 64 -> 48 partitions
	// b: 64 -> 48 partitions
	// c: 64 -> 48 partitions
	// d: 0 -> 48 partitions
}
