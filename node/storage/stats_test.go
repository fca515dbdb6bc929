package storage

import (
	"testing"
	"time"
)

func TestMedianOfSyncs(t *testing.T) {
	var s syncTimes
	if got := s.median(); got != 0 {
		t.Errorf("without a sync: %v", got)
	}
	s.add(time.Minute) // a slow outlier, like a first sync that creates files
	for range 40 {
		s.add(time.Millisecond)
	}
	s.add(time.Second)
	if got := s.median(); got != time.Millisecond {
		t.Errorf("a slow sync among fast ones: %v", got)
	}
	for range 20 {
		s.add(200 * time.Millisecond)
	}
	if got := s.median(); got != 200*time.Millisecond {
		t.Errorf("once the disk is slow: %v", got)
	}
}
