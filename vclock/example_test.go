package vclock_test

import (
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/vclock"
)

// cart is the value type of the examples: a list of items in the order in which they were added.
type cart []string

func (c cart) String() string { return "[" + strings.Join(c, ", ") + "]" }

// shopper is a client that merges all sibling carts before it adds an item, as in figure 6-15 of "Designing
// Data-Intensive Applications", second edition.
type shopper struct {
	cart cart
	seen vclock.Clock
}

func (c *shopper) read(server vclock.Set[cart]) {
	c.seen = server.Clock
	for _, sibling := range server.Live {
		for _, item := range sibling.Value {
			if !slices.Contains(c.cart, item) {
				c.cart = append(c.cart, item)
			}
		}
	}
}

// This example follows figure 6-15 of "Designing Data-Intensive Applications", second edition. Two clients
// fill one cart on one server, and neither loses the other's items.
func ExampleSet_Write_shoppingCart() {
	var client1, client2 shopper
	var server vclock.Set[cart]
	add := func(name string, c *shopper, item string) {
		c.cart = append(c.cart, item)
		fmt.Println(name, "sends", c.cart, "having seen", formatDots(c.seen...))
		server, _ = server.Write(c.seen, 'A', slices.Clone(c.cart))
		fmt.Println("    server holds", formatSet(server))
		c.read(server)
	}
	add("client 1", &client1, "milk")
	add("client 2", &client2, "eggs")
	add("client 1", &client1, "flour")
	add("client 2", &client2, "ham")
	add("client 1", &client1, "bacon")
	// Output:
	// client 1 sends [milk] having seen nothing
	//     server holds A1 [milk]
	// client 2 sends [eggs] having seen nothing
	//     server holds A1 [milk] beside A2 [eggs]
	// client 1 sends [milk, flour] having seen A1
	//     server holds A2 [eggs] beside A3 [milk, flour]
	// client 2 sends [eggs, milk, ham] having seen A2
	//     server holds A3 [milk, flour] beside A4 [eggs, milk, ham]
	// client 1 sends [milk, flour, eggs, bacon] having seen A3
	//     server holds A4 [eggs, milk, ham] beside A5 [milk, flour, eggs, bacon]
}

// This example follows figure 6-14 of "Designing Data-Intensive Applications", second edition. Clients A and
// B write one key concurrently. Node 1 receives only A's write, node 2 receives A's and then B's, and node 3
// receives B's and then A's. If each node kept a single value, they would disagree forever. With a Set the
// order does not matter, and node 1 catches up with one merge.
func ExampleSet_Merge_threeNodes() {
	var node1, node2, node3 vclock.Set[cart]
	var empty vclock.Set[cart]
	a, _ := empty.Write(nil, 'A', cart{"by A"})
	b, _ := empty.Write(nil, 'B', cart{"by B"})

	node1 = node1.Merge(a)
	node2 = node2.Merge(a).Merge(b)
	node3 = node3.Merge(b).Merge(a)
	fmt.Println("node 1:", formatSet(node1))
	fmt.Println("node 2:", formatSet(node2))
	fmt.Println("node 3:", formatSet(node3))

	node1 = node1.Merge(node3)
	fmt.Println("node 1, repaired:", formatSet(node1))

	node2, _ = node2.Write(node2.Clock, 'A', cart{"by A", "by B"})
	node1, node3 = node1.Merge(node2), node3.Merge(node2)
	fmt.Println("resolved:", formatSet(node1), "/", formatSet(node2), "/", formatSet(node3))
	// Output:
	// node 1: A1 [by A]
	// node 2: A1 [by A] beside B1 [by B]
	// node 3: A1 [by A] beside B1 [by B]
	// node 1, repaired: A1 [by A] beside B1 [by B]
	// resolved: A2 [by A, by B] / A2 [by A, by B] / A2 [by A, by B]
}

func formatSet(s vclock.Set[cart]) string {
	parts := make([]string, len(s.Live))
	for i, v := range s.Live {
		parts[i] = formatDots(v.Dot) + " " + v.Value.String()
	}
	return strings.Join(parts, " beside ")
}

// formatDots formats dots whose actors are letters, such as "A1".
func formatDots(dots ...vclock.Dot) string {
	if len(dots) == 0 {
		return "nothing"
	}
	parts := make([]string, len(dots))
	for i, d := range dots {
		parts[i] = fmt.Sprintf("%c%d", rune(d.Actor), d.Counter)
	}
	return strings.Join(parts, " ")
}
