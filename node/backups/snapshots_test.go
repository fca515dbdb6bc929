package backups

import (
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
)

func TestOtherHomeWidensQuorumGap(t *testing.T) {
	for _, isChanged := range []bool{false, true} {
		s := addQuorumGap(backup.Summary{NoQuorumN: bucket.FactorsOf(3), Unsettled: isChanged})
		if !s.NoQuorum || !s.Unsettled || s.NoQuorumN.Has(3) == isChanged {
			t.Errorf("another home has written: %t; NoQuorum is %t for %v, and Unsettled is %t",
				isChanged, s.NoQuorum, s.NoQuorumN.All(), s.Unsettled)
		}
	}
}

func TestQuorumGapDoesNotSplitBucket(t *testing.T) {
	three, five := bucket.FactorsOf(3), bucket.FactorsOf(5)
	for isSplit, byBucket := range map[bool][]bucket.Factors{false: {three, five}, true: {three | five}} {
		s := addQuorumGap(backup.Summary{NoQuorumN: widenToBuckets(five, byBucket), Unread: backup.Unread{N: five}})
		if s.HasWholeGap() != isSplit {
			t.Errorf("with the factors %v, the gap covers the whole partition: %t", byBucket, s.HasWholeGap())
		}
	}
}
