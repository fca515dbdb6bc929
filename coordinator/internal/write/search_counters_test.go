package write

import "github.com/starling-kv/starling/kv"

// IsRetrySettled keeps every retried increment listed. TestEveryCounterHistory in package coordinator searches the reads of receipts.
func (*searchCluster) IsRetrySettled(kv.Key, kv.WriteID) bool { return false }
