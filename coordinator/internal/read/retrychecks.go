package read

import (
	"hash/maphash"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// retryCheck is the result of reading the receipt of a retried increment, if that showed no duplicate.
type retryCheck struct {
	// cleared are the replicas that have the receipt, or refuse its ID as too old. If one of them applies another attempt, or
	// receives one from its coordinator, it cancels the duplicate in the same transaction.
	cleared   []kv.NodeID
	isSettled bool           // all replicas are cleared
	attempts  []kv.Increment // the one attempt that the receipt shows, or none
}

// evaluateReplies returns what the replicas' copies of a receipt prove, given that together they have at most one attempt. age is
// the age of the write ID when the read began.
func evaluateReplies(owners []kv.NodeID, replies []Reply, age time.Duration) (c retryCheck) {
	for i := range replies {
		if r := &replies[i]; r.Err == nil && r.InSync && (len(r.Record.Live) > 0 || age > message.WriteIDMemory) {
			c.cleared = append(c.cleared, r.From)
		}
	}
	c.isSettled = c.clears(owners)
	return c
}

func (c retryCheck) clears(nodes []kv.NodeID) bool {
	return c.isSettled || !slices.ContainsFunc(nodes, func(id kv.NodeID) bool { return !slices.Contains(c.cleared, id) })
}

// retryChecks caches the latest check of each retry. Without it, every read of a counter would need a second round trip for as long
// as a replica is down, or until the next increment. An evicted entry only costs another check. It is safe for concurrent use.
type retryChecks struct {
	mu            sync.Mutex
	recent, older map[receiptHash]retryCheck
}

// maxRetryChecks limits each of the two generations of [retryChecks] to about 3 MiB.
const maxRetryChecks = 1 << 14

// receiptHash identifies a receipt without keeping the names of its key and item.
type receiptHash struct {
	id  kv.WriteID
	key uint64
}

var receiptSeed = maphash.MakeSeed()

func hashReceipt(receipt kv.Key) receiptHash {
	_, id, _ := receipt.Received()
	return receiptHash{id: id, key: maphash.Comparable(receiptSeed, receipt)}
}

func (rc *retryChecks) lookUp(receipt kv.Key) retryCheck {
	hash := hashReceipt(receipt)
	rc.mu.Lock()
	defer rc.mu.Unlock()
	if c, ok := rc.recent[hash]; ok {
		return c
	}
	return rc.older[hash]
}

func (rc *retryChecks) store(receipt kv.Key, c retryCheck) {
	hash := hashReceipt(receipt)
	rc.mu.Lock()
	defer rc.mu.Unlock()
	if rc.recent == nil || len(rc.recent) >= maxRetryChecks {
		rc.recent, rc.older = make(map[receiptHash]retryCheck), rc.recent
	}
	rc.recent[hash] = c
}

// listUnchecked returns the receipts for which one of the given nodes is not cleared, or whose check has not seen an attempt of
// each of their actors.
func (rc *retryChecks) listUnchecked(receipts map[kv.Key][]vclock.Actor, nodes []kv.NodeID) (items []message.Item) {
	for receipt, actors := range receipts {
		if c := rc.lookUp(receipt); !c.clears(nodes) || (!c.isSettled && lacksAttempt(c.attempts, actors)) {
			items = append(items, message.Item{Kind: receipt.Kind, Name: receipt.Item})
		}
	}
	slices.SortFunc(items, func(a, b message.Item) int { return strings.Compare(a.Name, b.Name) })
	return items
}
