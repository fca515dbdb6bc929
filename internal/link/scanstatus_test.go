package link

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestPastOutageDoesNotBlockLongScan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &scan{sender: &sender{cfg: &Config{IsReady: func() bool { return true }}, lastBeat: time.Now()}}
		s.cfg.CheckLoss, s.cfg.MeasureStranded = func(string) error { return nil }, func(string) (time.Duration, bool) { return 0, false }
		s.positions.partitions = []partitionState{{isBehind: true}, {isBehind: true}, {isBehind: true}}
		outage := &obstacleError{ObstacleUnreachable, "no node of the peer replies"}
		finishPartition := func(partition int, err error, want Obstacle) {
			t.Helper()
			s.finishPart(&partitionScan{partition: partition, unfinished: 1}, err)
			if got := s.readStatus().Obstacle; got != want {
				t.Errorf("the obstacle is %q, want %q", got, want)
			}
		}
		finishPartition(0, outage, ObstacleUnreachable)
		finishPartition(1, nil, ObstacleUnreachable)
		time.Sleep(2 * time.Second)
		finishPartition(2, nil, "")
		finishPartition(0, outage, ObstacleUnreachable)
	})
}

func TestSilentPeerMayHaveMoved(t *testing.T) {
	if err := (callResult{err: io.EOF}).describeError(); !strings.Contains(err.Error(), "repeat starling link add") {
		t.Error(err)
	}
}
