package resp

import (
	"bytes"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// processorTime returns the processor time that the process spends in do. Unlike the time of day, it does not depend on
// other processes.
func processorTime(t *testing.T, do func()) time.Duration {
	t.Helper()
	read := func() time.Duration {
		var usage syscall.Rusage
		if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
			t.Fatal(err)
		}
		return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}
	before := read()
	do()
	return read() - before
}

func numberedWords(n int) (words [][]byte) {
	for i := range n {
		words = append(words, []byte("k"+strconv.Itoa(i)))
	}
	return words
}

func numberedScores(n int) map[string]float64 {
	scores := map[string]float64{}
	for _, word := range numberedWords(n) {
		scores[string(word)] = 1
	}
	return scores
}

// linearSteps are the steps of commands that search without allocating, so that TestAllocationsAreLinear in resptest
// would not notice a quadratic cost. Each does its step for an input of size n.
var linearSteps = map[string]func(n int){
	"keys of BLPOP, sent twice": func(n int) {
		s := &Server{table: NewTable(commandFamilies()), Options: Options{Waits: NewWaits(1, kv.NewClock(time.Now))}}
		c := newTestCall(&client{server: s}, slices.Concat([][]byte{[]byte("blpop")}, numberedWords(n), [][]byte{{'0'}})...)
		parts, _ := c.splitByKey(s.table.Find(c.Args))
		s.Waits.beginWait(c.client, kv.ItemList, parts)
		s.Waits.beginWait(c.client, kv.ItemList, parts)
	},
	"keys of WATCH": func(n int) {
		w := &watchSet{index: map[string]bool{}}
		for _, name := range numberedWords(n) {
			if !w.hasKey(name) {
				w.addKeys([][]byte{name}, nil)
			}
		}
	},
	"BITOP with empty sources": func(n int) { combineBits("or", append(make([][]byte, n), make([]byte, 16*n))) },
	"SDIFF with empty sets": func(n int) {
		sets := make([][]string, n)
		sets[0] = strings.Fields(string(bytes.Join(numberedWords(n), []byte(" "))))
		subtractSets(sets)
	},
	"ZDIFF, ZUNION and ZINTER with small sets": func(n int) {
		for _, merge := range []scoreMerger{subtractScores, uniteScores, intersectScores} {
			result, small := numberedScores(n), numberedScores(1)
			for range n {
				result = merge(result, small, sumScores)
			}
		}
	},
	"consumers of pending entries": func(n int) {
		g := new(consumerGroup)
		for i := range n {
			g.consumers = append(g.consumers, &consumer{number: uint64(i)})
		}
		for i := range n {
			g.consumerOf(&pendingEntry{consumer: uint64(i)})
		}
	},
	"patterns that nearly match": func(n int) {
		name, near := bytes.Repeat([]byte("a"), 8*n), strings.Repeat("a", n/2)+"b"
		for _, pattern := range []string{"*" + near, "*" + near + "*", "*?" + near, "*[" + near + "]b", strings.Repeat("*a", n/4) + "b"} {
			Match([]byte(pattern), name)
		}
	},
}

// TestSearchesAreLinear compares one large input with the same amount of input in 64 small parts. A quadratic step needs
// up to 64 times as long for the large one.
func TestSearchesAreLinear(t *testing.T) {
	const small, factor, tolerated = 400, 64, 8
	for name, step := range linearSteps {
		var inParts, whole time.Duration
		for range 3 { // a garbage collection may spoil a measurement
			inParts = processorTime(t, func() {
				for range factor {
					step(small)
				}
			})
			if whole = processorTime(t, func() { step(factor * small) }); whole <= tolerated*inParts {
				break
			}
		}
		if whole > tolerated*inParts {
			t.Errorf("%s: %v for one input of %d, but %v for %d inputs of %d", name, whole, factor*small, inParts, factor, small)
		}
	}
}
