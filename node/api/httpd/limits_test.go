package httpd

import (
	"testing"
	"time"
)

// The time allowed for a body grows with its size, so a slow but steady client is not cut off.
func TestTransferTime(t *testing.T) {
	l, err := Limits{Grace: time.Second, MinRate: 1000}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	if got := l.TransferTime(5000); got != 6*time.Second {
		t.Errorf("5000 bytes may take %v", got)
	}
}

func TestReadTimeoutFollowsProgress(t *testing.T) {
	l, err := Limits{}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	if got := l.findReadTimeout(1_500_000, 100*time.Second); got < l.Grace {
		t.Errorf("a steady upload at 120 kbit/s has only %v left", got)
	}
	if got := l.findReadTimeout(16<<20, time.Second); got != 74*time.Second {
		t.Errorf("a fast upload may stall for %v", got)
	}
}
