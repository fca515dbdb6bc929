package labcmd

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/node/api/schema"
)

// An experiment shows one mechanism in starling tour. It uses a key of its own, and leaves all nodes running and connected.
//
// Three mechanisms can repair a replica, so an experiment on one of them rules out the other two. Anti-entropy is turned off.
// A hint is withheld by killing the node that has it. Read repair needs a read, and status --key is not one.
type experiment struct {
	title    string
	run      func(*tour, tourCluster)
	clusters int
}

var experiments = []experiment{
	{"Gossip", showGossip, 1},
	{"The consistent-hash ring", showRing, 1},
	{"Quorums: n, w and r", showQuorums, 1},
	{"Hedged reads", showHedging, 1},
	{"Hinted handoff", showHints, 1},
	{"Read repair", showReadRepair, 1},
	{"Merkle trees", showMerkleTrees, 1},
	{"Version vectors", showVersionVectors, 1},
	{"A link between clusters", showLink, 2},
}

func showGossip(t *tour, c tourCluster) {
	t.sayf("No node is in charge. Each one probes a peer every second, and passes on what it learns.\n" +
		"Kill n5, and repeat the status command for a few seconds, until the news has reached n1.")
	t.run(c.dev("kill n5"))
	t.await(c.via("n1", "status"), `^n5 +down `)
	t.sayf("Its return spreads in the same way. Ask another node this time.")
	t.run(c.dev("restart n5"))
	t.await(c.via("n2", "status"), `^n5 +alive .* in sync`)
}

func showRing(t *tour, c tourCluster) {
	const key = "carts/ann"
	nodes := t.locateKey(c, key)
	t.sayf("A key's hash falls into one of the ring's 1,024 partitions, and each partition has an ordered\n"+
		"list of nodes. The first three are the key's replicas. Write through %s, which is not one of them.", nodes[4])
	t.run(c.via(nodes[4], "put %s milk --w 3", key))
	t.await(c.via(nodes[0], "status --key %s", key),
		hasValue(nodes[0]), hasValue(nodes[1]), hasValue(nodes[2]), nodes[3]+` +fallback .* nothing`, nodes[4]+` +fallback .* nothing`)
}

func showQuorums(t *tour, c tourCluster) {
	const key = "carts/bob"
	nodes := t.locateKey(c, key)
	t.sayf("Each request chooses how many replicas store the key (n), and how many a write (w) or a read (r)\n"+
		"waits for. With the replica %s cut off, a write with w=2 succeeds.", nodes[2])
	t.run(c.dev("partition %s", nodes[2]))
	t.run(c.via(nodes[0], "put %s bread --n 3 --w 2", key))
	t.sayf("A read with r=2 must see that write, because r + w > n. A read with r=3 must fail.")
	t.run(c.via(nodes[1], "get %s --r 2", key), `^bread`)
	t.show(step{
		command: c.via(nodes[1], "get %s --r 3 --timeout 1s --attempts 1", key), exitCode: base.ExitFailure, want: []string{nodes[2]},
	})
	t.run(c.dev("heal"))
}

func showHedging(t *tour, c tourCluster) {
	const key = "carts/cem"
	nodes := t.locateKey(c, key)
	t.sayf("A read asks only r replicas. If one is later than usual, it asks another: a hedge.\n" +
		"Delay a replica by half a second. The trace shows that the response does not wait for it.")
	t.run(c.via(nodes[0], "put %s rice --w 3", key))
	// The coordinator asks the two replicas that it believes to be the fastest, and the tour cannot know which those are.
	for _, slow := range slices.Repeat(nodes[:3], 3) {
		t.run(c.dev("slow %s 500ms", slow))
		output := t.run(c.via(nodes[3], "get %s --r 2 --trace", key), `rice`)
		t.run(c.dev("heal"))
		askedAnother := matchesLine(output, `hedge:`) && !matchesLine(output, `hedge:.* ask `+slow)
		if repliedAfterResponse := matchesLine(output, `=> .* read from `+slow); askedAnother && repliedAfterResponse {
			return
		}
		t.sayf("That read did not hedge around %s. Reads prefer the fastest replicas, so delay another.", slow)
	}
	t.fail(errors.New("no read was hedged"))
}

func showHints(t *tour, c tourCluster) {
	const key = "carts/dee"
	nodes := t.locateKey(c, key)
	t.sayf("Three mechanisms repair a replica that has missed a write. To see them one at a time, turn off\n"+
		"the last, anti-entropy. Then write while the replica %s is down: %s keeps a hint for it.", nodes[2], nodes[0])
	t.run(c.dev("anti-entropy off"))
	t.run(c.dev("kill %s", nodes[2]))
	t.run(c.via(nodes[0], "put %s jam --blind --trace", key), `keep a hint for `+nodes[2])
	t.sayf("When %s returns, the hint is delivered, although nobody reads the key.", nodes[2])
	t.run(c.dev("restart %s", nodes[2]))
	t.await(c.via(nodes[0], "status --key %s", key), hasValue(nodes[2]))
	t.await(c.via(nodes[0], "repair-log --kind hints --node %s", nodes[0]), `delivered .* to `+nodes[2])
}

func showReadRepair(t *tour, c tourCluster) {
	const key = "carts/eve"
	dead, current, stale := makeStaleReplica(t, c, key)
	t.sayf("A read compares the replies of the replicas. It returns the newest value, and then repairs %s.", stale)
	t.await(c.via(current, "get %s --r 2 --trace", key), `^tea`, `read repair: update `+stale)
	t.await(c.via(current, "status --key %s", key), hasValue(stale))
	t.run(c.dev("restart %s", dead))
}

func showMerkleTrees(t *tour, c tourCluster) {
	const key = "carts/fay"
	dead, current, stale := makeStaleReplica(t, c, key)
	t.sayf("This time nobody reads the key. In anti-entropy, replicas compare a tree of hashes for each\n" +
		"partition. They descend only where the hashes differ, and transfer only the keys found there.")
	t.run(c.dev("anti-entropy on"))
	t.await(c.via(current, "status --key %s", key), hasValue(stale))
	t.await(c.via(current, "repair-log --kind anti-entropy"),
		fmt.Sprintf(`%s +anti-entropy .* with %s.* received|%[2]s +anti-entropy .* with %[1]s.* sent`, stale, current))
	t.run(c.dev("restart %s", dead))
}

// makeStaleReplica writes a key so that one replica misses it and gets no hint. It returns the key's three replicas.
// Anti-entropy must be off.
func makeStaleReplica(t *tour, c tourCluster, key string) (dead, current, stale string) {
	nodes := t.locateKey(c, key)
	dead, current, stale = nodes[0], nodes[1], nodes[2]
	t.sayf("Let %s miss a write, and kill %s, the only node that could deliver a hint. %[1]s stays behind.", stale, dead)
	t.run(c.dev("partition %s", stale))
	t.run(c.via(dead, "put %s tea", key))
	t.run(c.dev("kill %s", dead))
	t.run(c.dev("heal"))
	t.await(c.via(current, "status --key %s", key), hasValue(current), stale+` +replica +behind`)
	return dead, current, stale
}

func showVersionVectors(t *tour, c tourCluster) {
	const key = "carts/gus"
	nodes := t.locateKey(c, key)
	t.sayf("Split the network, and update one cart on both sides. The smaller side has only one replica,\n" +
		"so it needs r=1 and w=1.")
	t.run(c.via(nodes[0], "put %s milk --w 3", key))
	t.run(c.dev("partition %s,%s", nodes[0], nodes[3]))
	t.run(c.via(nodes[0], "put %s milk,eggs --r 1 --w 1", key))
	t.run(c.via(nodes[1], "put %s milk,tea", key))
	t.sayf("Heal the network. The version vectors show that both writes replaced milk, and that neither saw\n" +
		"the other. Both values are kept, as siblings. DOT is the version of each: a replica and a counter.")
	t.run(c.dev("heal"))
	t.show(step{
		command: c.via(nodes[2], "get %s --r 3", key), repeat: true,
		exitCode: base.ExitSiblings, want: []string{`"milk,eggs"`, `"milk,tea"`, `has 2 values`},
	})
	t.await(c.via(nodes[2], "status --key %s", key), hasValue(nodes[0]), hasValue(nodes[1]), hasValue(nodes[2]))
	t.sayf("The application merges them. For put, the node first reads the key and its version vector,\n" +
		"so the new value replaces both siblings.")
	t.run(c.via(nodes[2], "put %s milk,eggs,tea", key))
	t.await(c.via(nodes[0], "get %s", key), `^milk,eggs,tea$`)
}

func showLink(t *tour, c tourCluster) {
	const key, east, west = linkedBucket + "/hal", "n1", "n21"
	t.sayf("The clusters east and west have their own members and secrets. A link sends the changes of one\n" +
		"bucket in both directions, in the background. Write in east, and read in west.")
	t.run(c.via(east, "put %s milk", key))
	t.await(c.via(west, "get %s", key), `^milk$`)
	t.sayf("Cut the clusters apart, and update the cart in both. Each has its own quorums, so no request\n" +
		"fails or waits. After a few seconds, the link reports the outage.")
	t.run(c.dev("partition"))
	t.run(c.via(east, "put %s milk,eggs", key))
	t.run(c.via(west, "put %s milk,tea", key))
	t.await(c.via(east, "link status"), `outgoing +blocked \(unreachable\)`)
	t.run(c.via(west, "get %s", key), `^milk,tea$`)
	t.sayf("Heal the network. The link catches up, and both clusters keep both values as siblings.")
	t.run(c.dev("heal"))
	for _, node := range []string{east, west} {
		t.show(step{
			command: c.via(node, "get %s", key), repeat: true,
			exitCode: base.ExitSiblings, want: []string{`"milk,eggs"`, `"milk,tea"`, `has 2 values`},
		})
	}
	t.sayf("A write in either cluster merges them for both.")
	t.run(c.via(west, "put %s milk,eggs,tea", key))
	t.await(c.via(east, "get %s", key), `^milk,eggs,tea$`)
}

// hasValue returns a pattern for the line of status --key that shows the current value on a replica.
func hasValue(node string) string { return node + ` +replica +up to date +value` }

// tourCluster builds the commands for the running cluster of a tour, or for its two linked ones.
type tourCluster struct{ plan devcluster.Plan }

// dev returns a subcommand of starling dev.
func (c tourCluster) dev(format string, args ...any) string {
	return fmt.Sprintf("dev %s --port-base %d", fmt.Sprintf(format, args...), c.plan.PortBase)
}

// via returns a command that is sent to the named node.
func (c tourCluster) via(node, format string, args ...any) string {
	command := fmt.Sprintf(format, args...)
	for _, n := range c.plan.AllNodes() {
		if n.Name == node {
			return command + " --endpoint " + n.Listen
		}
	}
	return command
}

// locateKey returns the names of all nodes in the key's order of preference. They are empty if the tour has failed.
func (t *tour) locateKey(c tourCluster, key string) []string {
	var e schema.Explanation
	output := t.check(step{command: c.via("n1", "status --key %s -o json", key), repeat: true})
	if err := json.Unmarshal([]byte(output), &e); err != nil {
		t.fail(fmt.Errorf("find the replicas of %s: %w", key, err))
	}
	names := make([]string, max(c.plan.Nodes, len(e.Preference)))
	for i, r := range e.Preference {
		names[i] = r.Node
	}
	return names
}

// awaitHealthy waits until every node reaches all others and finds them in sync, so that an experiment does not suffer from
// the faults of the previous one.
func (t *tour) awaitHealthy(c tourCluster) {
	allInSync := fmt.Sprintf(`(.* up to date .*\n){%d}`, c.plan.Nodes)
	for _, n := range c.plan.AllNodes() {
		t.check(step{command: c.via(n.Name, "status --key tour/health --n %d", c.plan.Nodes), want: []string{allInSync}, repeat: true})
	}
}
