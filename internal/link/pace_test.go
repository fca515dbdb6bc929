package link

import (
	"context"
	"testing"
	"time"
)

func TestPaceOutlastsAnySlowLine(t *testing.T) {
	const bytesPerSecond = 100
	for _, size := range []int{10 << 10, 1 << 20, MaxRequestBytes} {
		var p pace
		for attempt := 0; p.findTransferLimit(size) < findTransferTime(size, bytesPerSecond); attempt++ {
			if attempt > maxDoublings {
				t.Fatalf("%d bytes never get enough time: %+v", size, p)
			}
			p.noteCall(size, batchTimeout+p.findTransferLimit(size), context.DeadlineExceeded)
		}
		if p.findRequestBytes() != minRequestBytes {
			t.Errorf("requests have %d bytes on a slow line", p.findRequestBytes())
		}
		for range 6 {
			p.noteCall(p.findRequestBytes(), 100*time.Millisecond, nil)
		}
		if p.isSlow() || p.doublings != 0 {
			t.Errorf("the pace is %+v although the line is fast again", p)
		}
	}
}
