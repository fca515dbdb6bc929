package badgerengine

import "testing"

func TestOldestVersionInUse(t *testing.T) {
	r := newReadTracker(5)
	first, _ := r.beginRead()
	second, _ := r.beginRead()
	if first != 5 || second != 5 {
		t.Fatalf("reads see %d and %d, want 5", first, second)
	}
	if got := r.publishVersion(6); got != 5 {
		t.Errorf("oldest version in use is %d, want 5", got)
	}
	third, _ := r.beginRead()
	if third != 6 {
		t.Errorf("a later read sees %d, want 6", third)
	}
	r.endRead(first)
	if got := r.publishVersion(7); got != 5 {
		t.Errorf("after one of two reads ended, the oldest version is %d, want 5", got)
	}
	r.endRead(second)
	if got := r.publishVersion(8); got != 6 {
		t.Errorf("after both reads ended, the oldest version is %d, want 6", got)
	}
	r.endRead(third)
	if got := r.publishVersion(9); got != 9 {
		t.Errorf("without reads, the oldest version is %d, want 9", got)
	}
}

func TestReadersClose(t *testing.T) {
	r := newReadTracker(1)
	version, _ := r.beginRead()
	closed := make(chan bool)
	go func() { closed <- r.close() }()
	for ok := true; ok; { // loop until close starts rejecting reads
		var v uint64
		if v, ok = r.beginRead(); ok {
			r.endRead(v)
		}
	}
	select {
	case <-closed:
		t.Error("close returned while a read was in progress")
	default:
	}
	r.endRead(version)
	if !<-closed {
		t.Error("the first close returned false")
	}
	if r.close() {
		t.Error("the second close returned true")
	}
}
